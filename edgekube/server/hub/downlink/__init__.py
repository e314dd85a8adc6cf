"""Sends API objects and other messages from the server to nodes.

This package is part of the hub, the server component that talks to agents over MQTT.

`node_objects` decides which objects each node needs, and `sender` tracks those that all nodes need.
`node_view` removes the fields that nodes do not use, and `diff` finds the objects that a node lacks. Read
`sender` first, which publishes the result.
"""
