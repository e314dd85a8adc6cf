"""A small Kubernetes API on the node, which lets root use kubectl while the node is offline.

The `activation` module runs in the agent and holds the listening socket. When a client connects, the agent
starts the `server` module as a separate process and sends the node's Kubernetes objects to that process. Read
`activation` first.
"""
