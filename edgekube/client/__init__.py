"""Clients for the Kubernetes API.

Controllers and other asyncio code use `typed.Client`, so read that module first. It encodes typed objects and
sends them through the transport interface in `base`, which `https` implements.

The CLI uses the blocking client in `rest`, together with `discovery` for resource names and `websocket` for
exec and attach. Both clients get the server address and the credentials from `kubeconfig`.

`control` has the informers, work queues and reconcile loop from which controllers are built.
"""
