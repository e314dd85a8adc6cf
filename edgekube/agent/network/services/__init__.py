"""The service proxy, which implements Services and hostPorts on a node in place of kube-proxy.

Start with `proxy`, the control loop that watches the node's cluster cache. For each changed Service,
`endpoints` selects the backends and `plan` computes the forwarding rules. `host_ports` adds the rules of
pods, and `reserved_ports` removes rules that would take over the cluster's own ports. `machine_ports`
protects the machine's other programs. The loop then programs the difference into the kernel.

The other modules serve health checks, announce load balancer addresses and track which Services the node
uses.
"""
