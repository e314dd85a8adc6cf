"""The hub is the server component that talks to agents over MQTT.

In Kubernetes, each kubelet watches the API server and writes to it. In edgekube, the hub does both on behalf
of all nodes, which greatly reduces the traffic and memory that a node needs.

- `downlink` watches the API and sends each node the objects that it needs.
- `uplink` receives the reports of nodes, writes them through the API, and then confirms them to the node.
- `requests` answers the requests of nodes, such as those for tokens and certificates.
- `sessions` holds the in-memory state for each node.
- `lifecycle` updates that state when nodes connect, disconnect and resynchronize.

The hub keeps no durable state. After a restart, each node sends a digest of its objects and repeats its
unconfirmed reports. Read `sessions.resync_state` first, which explains this protocol. The module `hub`
composes the parts.
"""
