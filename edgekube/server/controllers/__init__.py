"""The controllers that the server runs. This package is edgekube's kube-controller-manager.

A controller moves the cluster toward the state that API objects describe. For example, it creates the pods of
a ReplicaSet or the EndpointSlices of a Service. Most controllers work in the same way:

- An informer sees an object change and adds a key to the controller's work queue.
- `reconcile(key)` reads the relevant objects from the informer caches.
- A `plan(...)` function, which does no I/O, decides what must change.
- `reconcile` writes the changes through the API. It returns the number of seconds after which it must run
  again, or None to wait for the next change.

The informers and work queues are in `edgekube.client.control`. Start with `all_controllers`, which lists
every controller. Then read `ttl_after_finished` for a small example and `replicaset` for a typical one.
"""
