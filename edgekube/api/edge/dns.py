"""The names and ports of cluster DNS that several components use."""

from edgekube.api.resource import Key

DNS_CONFIG = Key("kube-system", "edgekube-dns")
"""The ConfigMap with the stub domains and upstream DNS servers, which every node receives.

See `agent.network.dns.upstreams` for its format.
"""
DNS_LISTEN_PORT = 253
"""The port on which the node's DNS server listens.

A socket on port 53 of any address would prevent Pi-hole from binding 0.0.0.0:53. Any user could bind a port
from 1024 up while the agent restarts, and then answer the queries of all pods. NFS clients use ports from 512
up.
"""
DNS_NAMESPACE = "kube-system"
DNS_POD_LABEL = ("k8s-app", "kube-dns")
"""NetworkPolicies treat cluster DNS as a pod with this label in `DNS_NAMESPACE`, like CoreDNS."""
DNS_PORTS = (("dns", "UDP"), ("dns-tcp", "TCP"))
"""The name and protocol of each port of cluster DNS. Both have the number 53."""
