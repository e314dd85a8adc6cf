"""
Reads addresses and pod CIDRs of the other nodes from their Node objects, and resolves CIDR conflicts.

Of two nodes with overlapping CIDRs the older one keeps its routes: its pods have been reached so far.
"""

from bisect import bisect, insort
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network
from typing import Self

from edgekube.api.edge.boards import PROBE_KEY_ANNOTATION, PROBES_LABEL
from edgekube.api.types import core_v1
from edgekube.network.base import Peer


@dataclass(frozen=True, slots=True)
class CidrConflict:
    """`loser` claims `cidr`, of which `owner` has at least a part."""

    loser: str
    owner: str
    cidr: str

    def __str__(self) -> str:
        """Say it as an event does."""
        return (
            f"pod CIDR {self.cidr} of node {self.loser} is in use by the older node {self.owner}: no node routes to "
            f"it; delete the Node object {self.loser} to have it given another"
        )


@dataclass(frozen=True, slots=True)
class PeerTable:
    """Peers by node name, this node's own address as they know it, and conflicting pod CIDRs."""

    peers: Mapping[str, Peer] = field(default_factory=dict)
    own: str = ""
    conflicts: tuple[CidrConflict, ...] = ()


def plan_peers(nodes: Iterable[core_v1.Node], node_name: str) -> PeerTable:
    """Return the other nodes that have a pod CIDR and an internal address; of IPv6 only if this node has no other."""
    found = sorted(nodes, key=_age)
    places = {node.metadata.name: _Place.of(node) for node in found}
    here = places.get(node_name)
    only6 = here is not None and not here.cidr and bool(here.cidr6)
    claims = [(name, place.cidr6 if only6 else place.cidr) for name, place in places.items()]
    rightful, conflicts = _rightful(claims)
    # A new Node has no key yet and no address, which follows the key. Routes made meanwhile would pass for probed ones.
    is_probing = here is None or bool(here.probe_key) or not (here.address or here.address6)
    own = ""
    peers: dict[str, Peer] = {}
    for name, place in places.items():
        address = place.address6 if only6 else place.address
        if name == node_name:
            own = address
        elif address and name in rightful:
            six = ("", "") if only6 else (place.address6, place.cidr6)
            peers[name] = Peer(address, rightful[name], *six, place.probe_key if is_probing else "")
    return PeerTable(peers, own, conflicts)


@dataclass(frozen=True, slots=True)
class _Place:
    """A node's addresses and pod CIDRs by family, "" for none."""

    address: str
    address6: str
    cidr: str
    cidr6: str
    probe_key: str

    @classmethod
    def of(cls, node: core_v1.Node) -> Self:
        internal = [entry.address for entry in node.status.addresses if entry.type == "InternalIP"]
        cidrs = node.spec.pod_cidrs or (node.spec.pod_cidr,)
        return cls(
            _first(IPv4Address, internal),
            _first(IPv6Address, internal),
            _first(IPv4Network, cidrs),
            _first(IPv6Network, cidrs),
            node.metadata.annotations.get(PROBE_KEY_ANNOTATION, "")[:64]
            if PROBES_LABEL in node.metadata.labels
            else "",
        )


def _first(kind: Callable[[str], object], texts: Iterable[str]) -> str:
    """Return the first text that is of that kind."""
    for text in texts:
        try:
            return str(kind(text))
        except ValueError:
            continue
    return ""


def _rightful(claims: Iterable[tuple[str, str]]) -> tuple[Mapping[str, str], tuple[CidrConflict, ...]]:
    """Give each CIDR to the first that claims it."""
    taken: list[tuple[int, int, str]] = []
    owners: dict[str, str] = {}
    conflicts: list[CidrConflict] = []
    for name, cidr in claims:
        if not cidr:
            continue
        network = ip_network(cidr)
        first = int(network.network_address)
        last = int(network.broadcast_address)
        place = bisect(taken, (last, 1 << 128, ""))
        # What is taken is disjoint: the nearest one below is the only one that can reach up to here.
        if place and taken[place - 1][1] >= first:
            conflicts.append(CidrConflict(name, taken[place - 1][2], cidr))
            continue
        insort(taken, (first, last, name))
        owners[name] = cidr
    return owners, tuple(conflicts)


def _age(node: core_v1.Node) -> tuple[bool, str, str]:
    """Sort the oldest first; one without a date is newer than any."""
    created = node.metadata.creation_timestamp or ""
    return not created, created, node.metadata.name
