"""Read the addresses and pod CIDRs of other nodes from their Node objects.

If the pod CIDRs of two nodes overlap, the older node keeps its routes, so that its pods stay reachable.
"""

from bisect import bisect, insort
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network
from typing import Self

from edgekube.api.edge.board_annotations import PROBE_KEY_ANNOTATION, PROBES_LABEL
from edgekube.api.types import core_v1
from edgekube.host.network.base import Peer


@dataclass(frozen=True, slots=True)
class CidrConflict:
    """An overlap between the pod CIDRs of two nodes. `owner` is older, and `loser` is newer."""

    loser: str
    owner: str
    cidr: str

    def __str__(self) -> str:
        """Return an event message that describes the pod CIDR conflict and how to resolve it."""
        return (
            f"pod CIDR {self.cidr} of node {self.loser} is in use by the older node "
            f"{self.owner}, so no node routes to {self.loser}. Delete the Node object "
            f"{self.loser} to have a new CIDR assigned"
        )


@dataclass(frozen=True, slots=True)
class PeerTable:
    """The other nodes by name, this node's own IP address, and any overlaps between pod CIDRs."""

    peers: Mapping[str, Peer] = field(default_factory=dict)
    own: str = ""
    conflicts: tuple[CidrConflict, ...] = ()


def plan_peers(nodes: Iterable[core_v1.Node], node_name: str) -> PeerTable:
    """Return the other nodes that have a pod CIDR and an InternalIP address.

    Each node's IPv4 address is used as its address, unless this node has only an IPv6 pod CIDR.
    """
    found = sorted(nodes, key=_age)
    networks = {node.metadata.name: _NodeNetwork.of(node) for node in found}
    local = networks.get(node_name)
    ipv6_only = local is not None and not local.cidr and bool(local.cidr6)
    claims = [(name, network.cidr6 if ipv6_only else network.cidr) for name, network in networks.items()]
    owned_cidrs, conflicts = _assign_cidrs(claims)
    # A new Node gets its probe key first and its address afterward. Treat it as probing until then.
    # Otherwise, routes that are added in the meantime would be mistaken for probed routes.
    is_probing = local is None or bool(local.probe_key) or not (local.address or local.address6)
    own = ""
    peers: dict[str, Peer] = {}
    for name, network in networks.items():
        address = network.address6 if ipv6_only else network.address
        if name == node_name:
            own = address
        elif address and name in owned_cidrs:
            ipv6 = ("", "") if ipv6_only else (network.address6, network.cidr6)
            peers[name] = Peer(address, owned_cidrs[name], *ipv6, network.probe_key if is_probing else "")
    return PeerTable(peers, own, conflicts)


@dataclass(frozen=True, slots=True)
class _NodeNetwork:
    """A node's IP address and pod CIDR in each IP family. A missing value is ""."""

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
    """Return the first string that `kind` can parse, in canonical form, or "" if there is none."""
    for text in texts:
        try:
            return str(kind(text))
        except ValueError:
            continue
    return ""


def _assign_cidrs(claims: Iterable[tuple[str, str]]) -> tuple[Mapping[str, str], tuple[CidrConflict, ...]]:
    """Assign each pod CIDR to the first node that claims it, given (node name, CIDR) pairs.

    Returns:
        The assigned CIDRs by node name, and the conflicts with later, overlapping claims.
    """
    taken: list[tuple[int, int, str]] = []
    owners: dict[str, str] = {}
    conflicts: list[CidrConflict] = []
    for name, cidr in claims:
        if not cidr:
            continue
        network = ip_network(cidr)
        first = int(network.network_address)
        last = int(network.broadcast_address)
        index = bisect(taken, (last, 1 << 128, ""))
        # The assigned ranges are disjoint, so only the nearest lower one can overlap this range.
        if index and taken[index - 1][1] >= first:
            conflicts.append(CidrConflict(name, taken[index - 1][2], cidr))
            continue
        insort(taken, (first, last, name))
        owners[name] = cidr
    return owners, tuple(conflicts)


def _age(node: core_v1.Node) -> tuple[bool, str, str]:
    """Return a key that sorts the oldest node first, and nodes without a timestamp last."""
    created = node.metadata.creation_timestamp or ""
    return not created, created, node.metadata.name
