"""Connects pods on nodes in different locations through WireGuard and a relay on the server.

The tunnel opens on demand, when the `trap` module captures a packet for a pod that has no route. The `linux`
module then creates the WireGuard device with `kernel` or `userspace`, and registers with the relay through
`relay_client`. The `relay` process forwards the encrypted datagrams between nodes, which may be behind NAT.
Read `base` first.
"""
