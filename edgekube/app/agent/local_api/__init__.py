"""A small Kubernetes API on the node itself, which lets root use kubectl while the node is offline.

`activation` runs in the agent and holds the listening socket. When a client connects, it starts `server` as a
separate process and sends it the node's objects. Read `activation` first.
"""
