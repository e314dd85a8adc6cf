"""Pod traffic between sites, which are networks whose nodes cannot reach each other directly.

Start with `coordinator`. It uses `neighbors` and `neighbor_prober` to find the nodes that are directly
reachable. For all other nodes, `tunnel` opens a WireGuard tunnel on demand, based on `tunnel_state`. The
result determines the node's routes and the endpoints that Services use.
"""
