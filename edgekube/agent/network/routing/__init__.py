"""Routing between the pod networks of the nodes.

Start with `routes`, the control loop that programs a route to the pod CIDR of every other node. `peers`
computes those routes from Node objects. `firewall`
keeps the host's firewall open for the cluster, and uses `blocking_chains` to find rules that still drop its
traffic.
"""
