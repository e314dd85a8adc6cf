"""Select the endpoints of a Service that receive new connections from this node.

The rules are those of kube-proxy. Ready endpoints are used. If there are none, terminating endpoints that are
still serving are used (KEP-1669). Topology hints in the EndpointSlices narrow the selection to this node or
its zone (KEP-2433, KEP-3015 and KEP-4444).
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network

from msgspec import structs

from edgekube.agent.network.services.reachability import ALL_REACHABLE, Reachability
from edgekube.api.types import core_v1, discovery_v1
from edgekube.host.network.base import ANY_IPV4, ANY_IPV6, Backend

_IP_ADDRESS_TYPES = frozenset({"IPv4", "IPv6"})
"""The EndpointSlice address types that contain IP addresses instead of DNS names."""
Slices = Collection[discovery_v1.EndpointSlice]


class IPFamily(Enum):
    """An IP family, as in a Service's `ipFamilies` and an EndpointSlice's `addressType`."""

    IPV4 = "IPv4"
    IPV6 = "IPv6"

    @property
    def any_address(self) -> str:
        """The unspecified address (0.0.0.0 or ::), which stands for all addresses of the node."""
        return ANY_IPV6 if self is IPFamily.IPV6 else ANY_IPV4

    @property
    def network(self) -> type[IPv4Network] | type[IPv6Network]:
        """The `ipaddress` class for CIDRs of this IP family."""
        return IPv6Network if self is IPFamily.IPV6 else IPv4Network

    def of(self, addresses: Iterable[str]) -> list[str]:
        """Return the addresses that belong to this IP family, in canonical form."""
        parse = IPv6Address if self is IPFamily.IPV6 else IPv4Address
        found = []
        for address in addresses:
            try:
                found.append(str(parse(address)))
            except ValueError:
                # Skip addresses of the other family, and names such as "None".
                continue
        return found


FAMILIES = tuple(IPFamily)


@dataclass(frozen=True, slots=True)
class Candidate:
    """One endpoint address that may be selected to receive a Service's connections."""

    backend: Backend
    ready: bool
    """Whether the endpoint is ready. Otherwise, it is terminating but still serving."""
    nodes: frozenset[str]
    """The node names in the endpoint's topology hints."""
    zones: frozenset[str]
    """The zones in the endpoint's topology hints."""
    node: str


@dataclass(frozen=True, slots=True)
class PortEndpoints:
    """The endpoints of one Service port that receive new connections from this node."""

    cluster: tuple[Backend, ...]
    """The endpoints for the traffic policy Cluster."""
    local: tuple[Backend, ...]
    """The endpoints for the traffic policy Local, which are all on this node."""


def with_only_endpoint(
    original: discovery_v1.EndpointSlice, endpoint: tuple[str, int]
) -> discovery_v1.EndpointSlice:
    """Return a copy of an EndpointSlice that leads to one address and port."""
    address, port = endpoint
    return structs.replace(
        original,
        endpoints=(discovery_v1.Endpoint(addresses=(address,)),),
        ports=tuple(structs.replace(each, port=port) for each in original.ports),
    )


def select_endpoints(
    slices: Slices,
    port: core_v1.ServicePort,
    node_name: str,
    zone: str,
    *,
    reachability: Reachability = ALL_REACHABLE,
    prefers_site: bool = False,
) -> PortEndpoints:
    """Select the endpoints of one Service port for this node.

    Args:
        slices: The Service's EndpointSlices of one IP family.
        port: The Service port.
        node_name: The name of this node.
        zone: The zone of this node, or "" if it has none.
        reachability: Which other nodes this node can reach.
        prefers_site: Whether to prefer endpoints on nodes that this node reaches without a tunnel. Topology
            hints are applied first.
    """
    candidates = [
        each
        for each in _candidates(slices, port, node_name)
        if not reachability.problem_of(each.node, each.backend.address)
    ]
    local = [candidate for candidate in candidates if candidate.backend.local]
    ready = _by_hints(
        _avoiding([each for each in candidates if each.ready], reachability.unresponsive), node_name, zone
    )
    chosen = _avoiding(ready, reachability.remote) if prefers_site else ready
    return PortEndpoints(_backends(chosen or candidates), _backends(_ready(local)))


def unreachable_nodes(slices: Slices, reachability: Reachability) -> dict[str, str]:
    """Return the nodes whose ready endpoints are unreachable, each with the reason."""
    return {
        endpoint.node_name: problem
        for item in slices
        if item.address_type in _IP_ADDRESS_TYPES
        for endpoint in item.endpoints
        if endpoint.node_name in reachability.remote and is_ready(endpoint)
        for address in IPFamily(item.address_type).of(endpoint.addresses)
        if (problem := reachability.problem_of(endpoint.node_name, address))
    }


def _avoiding(candidates: Sequence[Candidate], nodes: Collection[str]) -> Sequence[Candidate]:
    """Return the endpoints that are not on `nodes`, or all endpoints if none would remain."""
    return [candidate for candidate in candidates if candidate.node not in nodes] or candidates


def _ready(candidates: Sequence[Candidate]) -> Sequence[Candidate]:
    return [candidate for candidate in candidates if candidate.ready] or candidates


def _by_hints(ready: Sequence[Candidate], node_name: str, zone: str) -> Sequence[Candidate]:
    """Return the endpoints whose topology hints name this node, or else those for its zone.

    Return all endpoints if the hints are missing or match neither the node nor the zone.
    """
    for hints_of, name in ((_nodes, node_name), (_zones, zone)):
        if name and all(hints_of(candidate) for candidate in ready):
            hinted = [candidate for candidate in ready if name in hints_of(candidate)]
            if hinted:
                return hinted
    return ready


def _nodes(candidate: Candidate) -> frozenset[str]:
    return candidate.nodes


def _zones(candidate: Candidate) -> frozenset[str]:
    return candidate.zones


def _backends(candidates: Iterable[Candidate]) -> tuple[Backend, ...]:
    return tuple(sorted({candidate.backend for candidate in candidates}))


def _candidates(slices: Slices, port: core_v1.ServicePort, node_name: str) -> Iterable[Candidate]:
    for item in slices:
        number = _target_port(item, port)
        if number is None or item.address_type not in _IP_ADDRESS_TYPES:
            continue
        addresses = IPFamily(item.address_type).of
        for endpoint in item.endpoints:
            ready = is_ready(endpoint)
            if not ready and not _is_terminating_and_serving(endpoint):
                continue
            hints = endpoint.hints or discovery_v1.EndpointHints()
            nodes = frozenset(hint.name for hint in hints.for_nodes)
            zones = frozenset(hint.name for hint in hints.for_zones)
            local = endpoint.node_name == node_name
            for address in addresses(endpoint.addresses):
                yield Candidate(Backend(address, number, local), ready, nodes, zones, endpoint.node_name)


def _target_port(item: discovery_v1.EndpointSlice, port: core_v1.ServicePort) -> int | None:
    """Return the target port that an EndpointSlice lists for a Service port, or None.

    Named target ports are already resolved in the EndpointSlice.
    """
    for candidate in item.ports:
        if candidate.name == port.name and (candidate.protocol or "TCP") == (port.protocol or "TCP"):
            return candidate.port
    return None


def is_ready(endpoint: discovery_v1.Endpoint) -> bool:
    """Return whether an endpoint accepts new connections. A missing condition counts as ready."""
    return endpoint.conditions is None or endpoint.conditions.ready is not False


def _is_terminating_and_serving(endpoint: discovery_v1.Endpoint) -> bool:
    conditions = endpoint.conditions
    return conditions is not None and bool(conditions.terminating) and bool(conditions.serving)
