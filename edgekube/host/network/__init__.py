"""Configures a node's network: pod interfaces, routes between nodes, Services and NetworkPolicies.

Callers describe the desired state with the plain values in `base` and `policy`. The Linux implementations
compare that state with the kernel's and apply the difference through netlink and nftables. Each interface
also has an in-memory implementation for tests and simulated nodes.

Read `base` first. `peer_routes` chooses between direct routes and VXLAN tunnels, `netlink` communicates with
the kernel, and `neighbors` handles ARP and NDP on the LAN.
"""
