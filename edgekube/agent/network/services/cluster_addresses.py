"""Lists the addresses at which a connection from this node reaches the cluster's machines and pods."""

from collections.abc import Iterable

from edgekube.agent.network.services.reserved_ports import node_addresses
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.types import core_v1
from edgekube.host.board.interfaces import own_addresses
from edgekube.host.runtime.registry.destinations import ClusterAddresses
from edgekube.lib.net.hosts import canonical_ip

INGRESS_PORTS = (80, 443)


def cluster_addresses(cache: ClusterCache, cidrs: Iterable[str]) -> ClusterAddresses:
    """Return the current addresses. `cidrs` has the pod and Service CIDRs, of which some may be empty."""
    ports = [(service, port) for service in cache.services for port in service.spec.ports]
    # A ServiceCIDR object can add cluster IPs outside the CIDRs with which the node has joined.
    cluster_ips = {ip for service in cache.services for ip in service.spec.cluster_ips}
    return ClusterAddresses(
        cidrs={*cidrs, *cluster_ips} - {"", "None"},
        nodes=own_addresses().union(*map(node_addresses, cache.nodes)),
        node_ports={*INGRESS_PORTS, *(port.node_port for _, port in ports if port.node_port)},
        frontends={
            (canonical_ip(address), port.port)
            for service, port in ports
            for address in _external_addresses(service)
        },
    )


def _external_addresses(service: core_v1.Service) -> tuple[str, ...]:
    ingress = service.status.load_balancer.ingress if service.status.load_balancer else ()
    return (*service.spec.external_ips, *(each.ip for each in ingress))
