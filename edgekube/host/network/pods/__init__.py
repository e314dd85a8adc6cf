"""Implements the pod network on Linux.

Start with `linux`, which implements `PodNetwork` and `PeerRoutes`. To attach a pod, it allocates an address
with `ipam`, creates a veth pair with `interfaces`, and applies `sysctls` and `shaping`. `route_programming`
sets the routes to other nodes.
"""
