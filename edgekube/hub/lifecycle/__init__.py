"""Updates the hub's node sessions when connections start and end.

`presence` handles nodes that connect and disconnect, and is the module to read first. `epochs` handles the
hub's own connection to the broker. `resync` handles nodes that request a snapshot, and `supervisor` runs the
periodic checks.
"""
