"""
Selects the endpoints of a Service that get new connections from this node, as kube-proxy does.

Ready ones; if there are none those that end but still serve (KEP-1669). Hints of the
EndpointSlices narrow them to this node's or this zone's (KEP-2433, 3015, 4444).
"""

from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass
from enum import Enum
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network

from edgekube.api.types import core_v1, discovery_v1
from edgekube.network.base import ANY_IPV4, ANY_IPV6, Backend
from edgekube.proxy.services.reachability import ALL_NEAR, Reachability

_ADDRESSES = frozenset({"IPv4", "IPv6"})
"""Types of slices whose endpoints are addresses, not names."""
Slices = Collection[discovery_v1.EndpointSlice]


class IPFamily(Enum):
    """IPv4 or IPv6, as in Services' ipFamilies and EndpointSlices' addressType."""

    IPV4 = "IPv4"
    IPV6 = "IPv6"

    @property
    def any_address(self) -> str:
        """The unspecified address, which stands for all addresses of the node."""
        return ANY_IPV6 if self is IPFamily.IPV6 else ANY_IPV4

    @property
    def network(self) -> type[IPv4Network] | type[IPv6Network]:
        """The class of its CIDRs."""
        return IPv6Network if self is IPFamily.IPV6 else IPv4Network

    def of(self, addresses: Iterable[str]) -> list[str]:
        """Return the addresses of this family, in canonical form."""
        read = IPv6Address if self is IPFamily.IPV6 else IPv4Address
        found = []
        for address in addresses:
            try:
                found.append(str(read(address)))
            except ValueError:
                # Another family's, or a name: "None" is one.
                continue
        return found


FAMILIES = tuple(IPFamily)


@dataclass(frozen=True, slots=True)
class Candidate:
    """An endpoint that may be selected, by one of its addresses."""

    backend: Backend
    ready: bool
    """If not, it is terminating and still serving."""
    nodes: frozenset[str]
    """Node names of its topology hints."""
    zones: frozenset[str]
    """Zones of its topology hints."""
    node: str


@dataclass(frozen=True, slots=True)
class PortEndpoints:
    """The selected endpoints of one Service port."""

    cluster: tuple[Backend, ...]
    """For the traffic policy Cluster."""
    local: tuple[Backend, ...]
    """For the traffic policy Local: only those on this node."""


def select_endpoints(
    slices: Slices,
    port: core_v1.ServicePort,
    node_name: str,
    zone: str,
    *,
    ways: Reachability = ALL_NEAR,
    prefers_site: bool = False,
) -> PortEndpoints:
    """
    Select the endpoints of one port for the node `node_name` in `zone` ("": none); slices are of one family.

    `prefers_site`: of those that hints leave, the ones at this node's site are taken, if there are any.
    """
    found = [
        each
        for each in _candidates(slices, port, node_name)
        if not ways.problem_of(each.node, each.backend.address)
    ]
    near = [candidate for candidate in found if candidate.backend.local]
    ready = _by_hints(_avoiding([each for each in found if each.ready], ways.silent), node_name, zone)
    chosen = _avoiding(ready, ways.distant) if prefers_site else ready
    return PortEndpoints(_backends(chosen or found), _backends(_ready(near)))


def unreachable_nodes(slices: Slices, ways: Reachability) -> dict[str, str]:
    """Return the nodes of ready endpoints that are left out, each with the reason."""
    return {
        endpoint.node_name: problem
        for item in slices
        if item.address_type in _ADDRESSES
        for endpoint in item.endpoints
        if endpoint.node_name in ways.distant and is_ready(endpoint)
        for address in IPFamily(item.address_type).of(endpoint.addresses)
        if (problem := ways.problem_of(endpoint.node_name, address))
    }


def _avoiding(candidates: Sequence[Candidate], nodes: Collection[str]) -> Sequence[Candidate]:
    return [candidate for candidate in candidates if candidate.node not in nodes] or candidates


def _ready(candidates: Sequence[Candidate]) -> Sequence[Candidate]:
    return [candidate for candidate in candidates if candidate.ready] or candidates


def _by_hints(ready: Sequence[Candidate], node_name: str, zone: str) -> Sequence[Candidate]:
    """Return the endpoints hinted for this node, else for its zone; all, if hints are missing or name neither."""
    for said, wanted in ((_nodes, node_name), (_zones, zone)):
        if wanted and all(said(candidate) for candidate in ready):
            meant = [candidate for candidate in ready if wanted in said(candidate)]
            if meant:
                return meant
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
        if number is None or item.address_type not in _ADDRESSES:
            continue
        addresses = IPFamily(item.address_type).of
        for endpoint in item.endpoints:
            ready = is_ready(endpoint)
            if not ready and not _is_ending(endpoint):
                continue
            hints = endpoint.hints or discovery_v1.EndpointHints()
            nodes = frozenset(hint.name for hint in hints.for_nodes)
            zones = frozenset(hint.name for hint in hints.for_zones)
            local = endpoint.node_name == node_name
            for address in addresses(endpoint.addresses):
                yield Candidate(Backend(address, number, local), ready, nodes, zones, endpoint.node_name)


def _target_port(item: discovery_v1.EndpointSlice, port: core_v1.ServicePort) -> int | None:
    """Return the number a slice has for a Service's port; named target ports are resolved there."""
    for candidate in item.ports:
        if candidate.name == port.name and (candidate.protocol or "TCP") == (port.protocol or "TCP"):
            return candidate.port
    return None


def is_ready(endpoint: discovery_v1.Endpoint) -> bool:
    """Tell whether an endpoint takes new connections; an absent condition means yes."""
    return endpoint.conditions is None or endpoint.conditions.ready is not False


def _is_ending(endpoint: discovery_v1.Endpoint) -> bool:
    conditions = endpoint.conditions
    return conditions is not None and bool(conditions.terminating) and bool(conditions.serving)
