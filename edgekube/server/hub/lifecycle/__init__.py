"""Updates the server's session for each node when MQTT connections start and end.

`presence` handles nodes that connect and disconnect, and is the module to read first. `epochs` handles the
server's own connection to the broker. `resync` handles nodes that request a snapshot of their API objects,
and `supervisor` runs the periodic checks.
"""
