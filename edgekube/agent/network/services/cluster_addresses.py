"""Lists the addresses at which a connection from this node reaches the cluster's machines and pods."""

from collections.abc import Iterable, Iterator

from edgekube.agent.network.services.plan import is_confined
from edgekube.agent.network.services.reserved_ports import PortGuard, node_addresses
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.types import core_v1
from edgekube.host.board.interfaces import own_addresses
from edgekube.host.network.base import Transport
from edgekube.host.runtime.registry.destinations import ClusterAddresses
from edgekube.lib.net.hosts import canonical_ip

INGRESS_PORTS = (80, 443)


def cluster_addresses(cache: ClusterCache, cidrs: Iterable[str], *, guard: PortGuard) -> ClusterAddresses:
    """Return the current addresses. `cidrs` has the pod and Service CIDRs, of which some may be empty."""
    own = own_addresses() | guard.reserved.own
    nodes = own.union(*map(node_addresses, cache.nodes))
    claims: dict[bool, set[tuple[str, int]]] = {False: set(), True: set()}
    for service in cache.services:
        claims[is_confined(service)].update(_frontends(service))
    # A ServiceCIDR object can add cluster IPs outside the CIDRs with which the node has joined.
    cluster_ips = {ip for service in cache.services for ip in service.spec.cluster_ips}
    return ClusterAddresses(
        cidrs={*cidrs, *cluster_ips} - {"", "None"},
        nodes=nodes,
        own=own,
        frontends=claims[False] | {("", port) for port in INGRESS_PORTS},
        confined=claims[True],
        programs={
            ("" if each.is_node_port else each.address, each.port)
            for each in guard.taken_ports()
            if each.transport is Transport.TCP and each.port not in INGRESS_PORTS
        },
    )


def _frontends(service: core_v1.Service) -> Iterator[tuple[str, int]]:
    ingress = service.status.load_balancer.ingress if service.status.load_balancer else ()
    addresses = (*service.spec.external_ips, *(each.ip for each in ingress if each.ip))
    for port in service.spec.ports:
        if port.protocol in {"", "TCP"}:
            yield from ((canonical_ip(address), port.port) for address in addresses)
            if port.node_port:
                yield "", port.node_port
