"""The pod scheduler, which assigns pods to nodes like kube-scheduler.

`event_handlers` receives informer events and updates the `cache` of nodes and the `queue` of pending pods.
The loop in `scheduler` takes the next pod from the queue. `schedule_pod` runs the filter and score plugins
listed in `plugins` against a snapshot of the cache, and selects a node. The loop then binds the pod's volumes
and devices, and finally the pod itself. If no node is feasible, `preemption` looks for lower-priority pods to
evict. `placement` offers the same filters to rollouts and standby copies.

Read `scheduler` first, then `schedule_pod`.
"""
