"""The agent's cluster networking: Services, DNS, NetworkPolicies and routes between nodes.

This package does the work of kube-proxy, CoreDNS and the control loops of a CNI plugin. Its controllers read
the node's local copy of the cluster state (`agent.state.cluster_cache`), compute the desired state, and apply
it through the interfaces in `host.network`. They keep working while the server is unreachable.

- `services` forwards Service addresses and hostPorts. Read `services.proxy` first.
- `dns` is the cluster DNS server.
- `policies` enforces NetworkPolicies.
- `routing` programs routes to the pods on other nodes.
- `sites` tunnels traffic to nodes that are not directly reachable.
- `relays` forwards ports in user space where packet rules cannot.
"""
