"""Connects pods in different sites through WireGuard and a relay on the server.

The tunnel opens on demand, when `trap` captures a packet for a pod that has no route. `linux` then creates
the WireGuard device with `kernel` or `userspace`, and registers with the relay through `relay_client`. The
`relay` process forwards the encrypted datagrams between nodes, which may be behind NAT. Read `base` first.
"""
