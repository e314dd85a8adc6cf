"""The kubelet part of the agent, which runs the pods that are assigned to this node.

The agent keeps the node's pods and the objects that they use in a local cluster cache. `pod_workers` watches
that cache and starts one worker for each pod. The workers create networks, volumes and containers. Pod
status, node status and events go back to the server through a reporter.

Start with `assembly`, which connects all components and lists their loops, and then read `pod_workers` and
the `pod` subpackage. `kubelet` is the interface for the rest of the agent. The other main subpackages are:

- `admission` and `eviction` reject or terminate pods when the node lacks resources.
- `containers` tracks the state of the container runtime.
- `images`, `volumes`, `env`, `devices`, `probes` and `log` provide what containers need to run.
- `status` reports the node's status and resource usage.
- `static_pods` runs pods from local manifest files.
- `rollouts` downloads the next version of a pod, runs it on trial, and goes back if it fails.
- `offline` handles operation without a connection to the server.
- `common` contains shared definitions.
"""
