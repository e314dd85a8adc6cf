"""Chooses a direct route or a VXLAN tunnel to the pods of each other node at this location.

A direct route requires that both nodes are on the same LAN. Both nodes must make the same choice, so the
decision uses only facts that both can see. These are the address in each Node object, and the on-link prefix
that contains this node's address.

The functions in this module do no I/O.
"""

import socket
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from ipaddress import IPv6Address, IPv6Network

from edgekube.host.network.base import Peer

VXLAN_OVERHEAD_BYTES = 50
"""The size of the outer Ethernet, IPv4, UDP and VXLAN headers that VXLAN adds to a packet (RFC 7348 §5)."""
VXLAN_OVERHEAD6_BYTES = VXLAN_OVERHEAD_BYTES + 20
"""The size of the headers that VXLAN adds when nodes reach each other over IPv6."""
MIN_MTU = 576
"""The smallest MTU of a pod's interface with IPv4, in bytes (RFC 791)."""
MIN_MTU6 = 1280
"""The smallest MTU of a pod's interface with IPv6, in bytes (RFC 8200)."""
_NON_LAN_FIRST_OCTETS = frozenset({0, 127, *range(224, 256)})
"""The first octets of unspecified, loopback, multicast and reserved IPv4 addresses (RFC 6890)."""


class RoutingMode(StrEnum):
    """Selects whether traffic between nodes uses direct routes, VXLAN tunnels or both."""

    AUTO = "auto"
    """Use a direct route between nodes on the same LAN, and VXLAN otherwise."""
    ROUTES = "routes"
    VXLAN = "vxlan"


@dataclass(frozen=True, slots=True)
class LanAddress:
    """An IP address of this node, with the subnet that it can reach without a router."""

    index: int
    address: str
    prefix: int
    """The prefix length of the subnet, in bits."""
    mtu: int

    def contains(self, address: str) -> bool:
        """Return whether `address` is in this subnet."""
        size = 128 if ":" in self.address else 32
        return (_to_int(address) ^ _to_int(self.address)) >> (size - self.prefix) == 0


@dataclass(frozen=True, slots=True)
class NextHop:
    """The next hop of a route, given as a gateway address and an interface index."""

    gateway: str
    index: int


@dataclass(frozen=True, slots=True)
class TunnelEndpoint:
    """The remote end of a VXLAN tunnel.

    `gateway` and `mac` are the peer's addresses inside the tunnel. `remote` is the peer's node address.
    """

    gateway: str
    mac: bytes
    remote: str


@dataclass(frozen=True, slots=True)
class RoutePlan:
    """The desired routes and tunnels of this node, keyed by their destination pod CIDR."""

    routes: Mapping[str, NextHop] = field(default_factory=dict)
    tunnels: Mapping[str, TunnelEndpoint] = field(default_factory=dict)
    unreachable: Mapping[str, str] = field(default_factory=dict)
    """The reason why each unreachable peer has no route, by node name."""
    device: bool = False
    """Whether the VXLAN device is needed."""
    source: str = ""
    """The source address of VXLAN packets, which is the address by which peers know this node.

    It is empty while no interface has that address.
    """
    device_mtu: int = 0
    pod_mtu: int = 0
    """The largest MTU that fits every route and tunnel in use.

    Zero means unknown, so the MTU is left unchanged.
    """


def plan_routes(
    peers: Mapping[str, Peer],
    lans: Sequence[LanAddress],
    *,
    mode: RoutingMode,
    own: str = "",
    pod_cidr: str = "",
    pod_cidr6: str = "",
) -> RoutePlan:
    """Choose a direct route or a VXLAN tunnel for every peer.

    In an IPv6-only cluster, `pod_cidr` and the `pod_cidr` of each peer are IPv6 CIDRs.

    Args:
        peers: The other nodes, by node name.
        lans: This node's addresses and their subnets.
        own: The address by which peers know this node. Only its LAN is used for direct routes. While no
            interface has this address, all LANs are used.
        pod_cidr: This node's pod CIDR.
        pod_cidr6: This node's IPv6 pod CIDR in a dual-stack cluster. If it is set, the plan also covers the
            IPv6 CIDRs of the peers. One tunnel carries both families.
    """
    only6 = ":" in pod_cidr
    local_lans6 = [lan for lan in lans if ":" in lan.address and not _is_link_local(lan.address)]
    lans = local_lans6 if only6 else [lan for lan in lans if ":" not in lan.address]
    local_lans = [lan for lan in lans if lan.address == own] or lans
    own_indexes = {lan.index for lan in local_lans}
    # With Ethernet and Wi-Fi in one LAN, both families use the same interface.
    local_lans6.sort(key=lambda lan: lan.index not in own_indexes)
    routes: dict[str, NextHop] = {}
    tunnels: dict[str, TunnelEndpoint] = {}
    unreachable: dict[str, str] = {}
    mtus: list[int] = []
    for name, peer in sorted(peers.items()):
        reason = _unreachable_reason(peer, lans, pod_cidr)
        lan = None if reason or mode is RoutingMode.VXLAN else _shared_lan(peer, local_lans)
        if reason:
            unreachable[name] = reason
        elif lan is not None:
            routes[peer.pod_cidr] = NextHop(peer.address, lan.index)
            mtus.append(lan.mtu)
        elif mode is RoutingMode.ROUTES:
            unreachable[name] = "the nodes share no LAN"
        else:
            tunnels[peer.pod_cidr] = tunnel_endpoint(peer)
        if pod_cidr6 and peer.pod_cidr6 and not reason:
            lan = None if mode is RoutingMode.VXLAN else _shared_lan6(peer, local_lans6)
            if lan is not None:
                routes[peer.pod_cidr6] = NextHop(peer.address6, lan.index)
            elif mode is not RoutingMode.ROUTES:
                tunnels[peer.pod_cidr6] = replace(tunnel_endpoint(peer), gateway=gateway_of(peer.pod_cidr6))
    smallest = min((lan.mtu for lan in local_lans), default=0)
    device = bool(tunnels) or (mode is RoutingMode.VXLAN and bool(lans))
    min_mtu = MIN_MTU6 if only6 or pod_cidr6 else MIN_MTU
    tunnel_mtu = (
        max(smallest - (VXLAN_OVERHEAD6_BYTES if only6 else VXLAN_OVERHEAD_BYTES), min_mtu) if smallest else 0
    )
    mtus.append(tunnel_mtu if device else smallest)
    source = own if device and any(lan.address == own for lan in lans) else ""
    return RoutePlan(routes, tunnels, unreachable, device, source, tunnel_mtu if device else 0, min(mtus))


def tunnel_endpoint(peer: Peer) -> TunnelEndpoint:
    """Compute the remote end of the VXLAN tunnel to another node.

    The result is derived from that node's address and pod CIDR.
    """
    gateway = gateway_of(peer.pod_cidr)
    return TunnelEndpoint(gateway, mac_of(gateway), peer.address)


def gateway_of(pod_cidr: str) -> str:
    """Return the address in a node's pod CIDR that the node itself uses as the gateway for its pods."""
    if ":" in pod_cidr:
        return str(IPv6Network(pod_cidr)[1])
    first, last = _range(pod_cidr)
    return socket.inet_ntoa(min(first + 1, last).to_bytes(4, "big"))


def mac_of(gateway: str) -> bytes:
    """Derive the MAC address of a node's VXLAN device from its gateway address.

    The address is locally administered (it starts with 02) and is as unique as the node's pod CIDR.
    """
    if ":" in gateway:
        # The prefixes of nodes differ in the last 32 bits of the first half of the address.
        return b"\x02\x46" + socket.inet_pton(socket.AF_INET6, gateway)[4:8]
    return b"\x02\x45" + socket.inet_aton(gateway)


def _unreachable_reason(peer: Peer, lans: Sequence[LanAddress], pod_cidr: str) -> str:
    """Return why there can be no route to another node's pods, or "" if a route is possible."""
    if not lans:
        return "this node has no address on a LAN"
    if _is_non_lan_address(peer.address):
        return f"{peer.address} is not a valid LAN address"
    if any(lan.address == peer.address for lan in lans):
        return f"{peer.address} is this node's own address"
    if pod_cidr and _overlap(_range(pod_cidr), _range(peer.pod_cidr)):
        return f"its pod CIDR {peer.pod_cidr} overlaps this node's {pod_cidr}"
    return ""


def _shared_lan(peer: Peer, local_lans: Sequence[LanAddress]) -> LanAddress | None:
    """Return the local LAN that contains another node's address, or None if none does.

    The longest matching prefix wins.
    """
    address_bits = 128 if ":" in peer.address else 32
    found = [lan for lan in local_lans if lan.prefix < address_bits and lan.contains(peer.address)]
    return max(found, key=lambda lan: lan.prefix, default=None)


def _shared_lan6(peer: Peer, local_lans: Sequence[LanAddress]) -> LanAddress | None:
    if not peer.address6:
        return None
    address = IPv6Address(peer.address6)
    for lan in local_lans:
        if lan.prefix < 128 and address in IPv6Network((lan.address, lan.prefix), strict=False):
            return lan
    return None


def pod_address6(pod_cidr6: str, address: str) -> str:
    """Derive a pod's IPv6 address by appending its IPv4 address to the node's IPv6 prefix.

    The prefix length is at most 96, so the result is as unique as the IPv4 address.
    """
    return str(IPv6Network(pod_cidr6)[_to_int(address)])


# These helpers use integers because `ipaddress` objects are too slow to plan 1,000 nodes on every sync.


def _to_int(address: str) -> int:
    if ":" in address:
        return int.from_bytes(socket.inet_pton(socket.AF_INET6, address), "big")
    return int.from_bytes(socket.inet_aton(address), "big")


def _is_link_local(address: str) -> bool:
    return _to_int(address) >> 118 == 0xFE80 >> 6


def _is_non_lan_address(address: str) -> bool:
    """Return whether an address is unspecified, loopback, multicast, reserved or IPv6 link-local."""
    number = _to_int(address)
    if ":" in address:
        return number < 2 or number >> 120 == 0xFF or _is_link_local(address)
    return number >> 24 in _NON_LAN_FIRST_OCTETS


def _range(cidr: str) -> tuple[int, int]:
    """Return the first and the last address of a CIDR as integers."""
    address, _, bits = cidr.partition("/")
    host_mask = (1 << ((128 if ":" in address else 32) - int(bits))) - 1
    first = _to_int(address) & ~host_mask
    return first, first | host_mask


def _overlap(one: tuple[int, int], two: tuple[int, int]) -> bool:
    return one[0] <= two[1] and two[0] <= one[1]
