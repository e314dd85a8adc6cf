"""Relays pod logs, exec, attach and port-forward between a client and a node.

Read `handler` first. It parses the request with `pod_options`, opens a stream to the node and selects the
client's protocol. Exec and attach use `websocket_channels` or `remote_command` (SPDY), and port forwarding
uses `port_forward`.
"""
