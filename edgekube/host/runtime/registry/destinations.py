"""Decides which addresses the agent may connect to while it pulls an image.

A user chooses the registry, and the registry chooses its token server and the targets of its redirects. The
agent can reach more than that user, and it sends a token server's response to the registry. The registry
client therefore checks each resolved address, and connects to exactly that address.
"""

from collections.abc import Collection
from dataclasses import dataclass
from enum import Enum
from ipaddress import IPv6Address, ip_address, ip_network

METADATA_ADDRESSES = frozenset({"fd00:ec2::254", "fd20:ce::254", "100.100.100.200", "168.63.129.16"})
"""The metadata services of clouds that are outside the link-local CIDRs."""


class Zone(Enum):
    """A kind of destination. The value describes it in errors."""

    PUBLIC = "a public address"
    LAN = "a private address"
    NODE = "an address of a node"
    LOOPBACK = "the node's loopback interface"
    EXPOSED = "a port of a Service or of the ingress"
    CONTESTED = "a port of a Service or of a program on another node"
    """Only that node has the information whether a program keeps the confined Service off the port."""
    POD = "a pod or a cluster IP"
    LINK = "a link-local or metadata address"


_LISTED_REFERRALS = {
    Zone.PUBLIC: {Zone.LAN},
    Zone.LAN: {Zone.NODE, Zone.EXPOSED},
    Zone.NODE: {Zone.LAN, Zone.NODE, Zone.EXPOSED},
    Zone.LOOPBACK: {Zone.LAN, Zone.NODE, Zone.EXPOSED, Zone.LOOPBACK},
    Zone.EXPOSED: {Zone.LAN, Zone.EXPOSED},
    Zone.CONTESTED: {Zone.LAN, Zone.EXPOSED},
    Zone.POD: {Zone.LAN, Zone.EXPOSED},
    Zone.LINK: {Zone.LAN},
}
"""The further zones to which a registry in each zone may refer the agent, if the owner has listed it."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ClusterAddresses:
    """The addresses that lead to the cluster's machines and pods. All are in canonical form.

    In a pair of an address and a TCP port, "" stands for every address of a node.
    """

    cidrs: Collection[str] = ()
    """The pod and Service CIDRs."""
    nodes: Collection[str] = ()
    own: Collection[str] = ()
    """The addresses of this node."""
    frontends: Collection[tuple[str, int]] = ()
    """The external addresses and ports of the ingress, and of the Services that are not confined."""
    confined: Collection[tuple[str, int]] = ()
    """The external addresses and ports of confined Services."""
    programs: Collection[tuple[str, int]] = ()
    """The ports of this node's programs and hostPorts, which no Service gets."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Destination:
    """The host and port in a URL, and the zone of the address to which the host has resolved."""

    host: str
    port: int
    zone: Zone


def zone_of(address: str, port: int, *, cluster: ClusterAddresses) -> Zone:
    """Classify an IP address and a TCP port."""
    parsed = ip_address(address.partition("%")[0])
    if isinstance(parsed, IPv6Address):
        parsed = parsed.ipv4_mapped or parsed
    address = str(parsed)
    # Linux connects the unspecified address to the loopback interface.
    is_loopback = parsed.is_loopback or parsed.is_unspecified
    is_node = is_loopback or address in cluster.nodes
    is_own = is_loopback or address in cluster.own
    is_peer = is_node and not is_own
    keys = {(address, port), ("", port)} if is_node else {(address, port)}
    is_program = is_own and not keys.isdisjoint(cluster.programs)
    is_confined = not keys.isdisjoint(cluster.confined)
    is_exposed = not keys.isdisjoint(cluster.frontends) or (is_confined and not is_peer)
    matches = {
        Zone.LINK: parsed.is_link_local or address in METADATA_ADDRESSES,
        Zone.POD: any(parsed in ip_network(cidr, strict=False) for cidr in cluster.cidrs),
        Zone.EXPOSED: is_exposed and not is_program,
        Zone.CONTESTED: is_confined and is_peer,
        Zone.LOOPBACK: is_loopback,
        Zone.NODE: is_node,
        Zone.PUBLIC: parsed.is_global,
    }
    return next((zone for zone, is_match in matches.items() if is_match), Zone.LAN)


def plan_refusal(
    target: Destination, referrer: Destination | None, *, is_listed: bool, is_verified: bool
) -> str:
    """Return the reason why the agent must not connect to a destination, or "" if it may.

    Args:
        referrer: The server whose response has named the target, or None if the target is the registry.
        is_listed: Whether the node's configuration names the referrer or, without one, the target.
        is_verified: Whether the connection uses TLS and verifies the certificate.
    """
    zone = target.zone
    if referrer is None:
        is_internal = zone in {Zone.POD, Zone.LINK} or (zone is Zone.EXPOSED and not is_verified)
        if is_listed or not is_internal:
            return ""
        reason = f"the registry is at {zone.value}"
    else:
        if target == referrer or zone is Zone.PUBLIC or zone is referrer.zone is Zone.LAN:
            return ""
        reason = f"{referrer.host} may not refer the node to {zone.value}"
        allowed = _LISTED_REFERRALS[referrer.zone]
        if referrer.zone is Zone.CONTESTED and target.host == referrer.host:
            allowed = _LISTED_REFERRALS[Zone.NODE]
        if (Zone.EXPOSED if zone is Zone.CONTESTED else zone) not in allowed:
            return reason
        if is_listed:
            return ""
    return f"{reason}. If you trust the registry, add it to `configs` in the node's registries.yaml"
