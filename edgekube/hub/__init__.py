"""
The hub is the server component that talks to agents over MQTT.

Data flows in two directions:

- `downlink` watches the API and sends each node the objects that it needs.
- `uplink` receives the messages of nodes. Their reports wait in the `*_reports` modules, which keep only the
  newest report about each object and write it through the API. The hub then confirms the report to the node.

The hub keeps no durable state. After a restart, each node sends a digest of its objects and repeats its
reports. Read `resync_state` first, which explains this protocol. `hub` composes the parts.
"""
