"""Lists a machine's Ethernet interfaces, and chooses the one on which an IP address is announced.

An address is announced only on an interface in its subnet, so that it does not appear in other VLANs. A board
often has both Ethernet and Wi-Fi on one LAN. Only the interface that the kernel prefers then announces the
address, so that clients do not use the slower one. See netdevice(7) and proc_net(5).
"""

import fcntl
import socket
import struct
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_address
from pathlib import Path
from typing import NamedTuple

from edgekube.lib.net.interface_names import is_internal
from edgekube.lib.net.reserved_addresses import Lans, Network

POD_INTERFACE_PREFIX = "ek"
"""The name prefix of the pod network's interfaces. Nothing is announced on them."""
_SIOCGIFFLAGS = 0x8913
_SIOCGIFHWADDR = 0x8927
_IFNAMSIZ = 16
_ETHERNET = 1
_RUNNING = 0x40
_IFREQ = "16s24x"
"""A buffer for one `struct ifreq`, which has 40 bytes on 64-bit systems and 32 bytes on 32-bit systems."""
_PROC = Path("/proc/thread-self/net")


class LanRoute(NamedTuple):
    """A route to a network that an interface reaches without a gateway. A lower metric is preferred."""

    interface: str
    network: IPv4Network | IPv6Network
    metric: int


@dataclass(frozen=True, slots=True, kw_only=True)
class LanInterfaces:
    """The Ethernet and Wi-Fi interfaces that are in a subnet of one IP family."""

    macs: Mapping[str, bytes]
    """The MAC address of each interface, by name."""
    running: frozenset[str]
    """The interfaces that have a carrier signal."""
    routes: tuple[LanRoute, ...]

    def preferred(self, address: str) -> str:
        """Return the best running interface on the LAN of `address`, or "" if there is none."""
        target = ip_address(address)
        routes = (each for each in self.routes if target in each.network and each.interface in self.running)
        best = min(routes, key=lambda route: (-route.network.prefixlen, route.metric), default=None)
        return best.interface if best else ""


def read_interfaces(sock: socket.socket, *, ipv6: bool) -> LanInterfaces:
    """Read the interfaces of the calling thread's network namespace, to which `sock` must belong."""
    routes = list(filter(_is_subnet, _routes(ipv6=ipv6)))
    names = dict.fromkeys(route.interface for route in routes)
    macs = {name: mac for name in names if (mac := mac_of(sock, name))}
    running = (
        name for name in macs if struct.unpack_from("H", _get(sock, _SIOCGIFFLAGS, name))[0] & _RUNNING
    )
    lan_routes = tuple(route for route in routes if route.interface in macs)
    return LanInterfaces(macs=macs, running=frozenset(running), routes=lan_routes)


def read_lans(*, ipv6: bool) -> Lans:
    """Return the subnets in which this machine can announce an address, and their routers.

    Args:
        ipv6: Whether to include those of IPv6.
    """
    subnets: set[Network] = set()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        for is_ipv6 in {False, ipv6}:
            interfaces = read_interfaces(sock, ipv6=is_ipv6)
            subnets.update(
                route.network
                for route in interfaces.routes
                if route.interface in interfaces.running
                and not (is_internal(route.interface) or route.network.is_link_local)
            )
    routers = {each for each in _default_routers() if any(each[0] in subnet for subnet in subnets)}
    return Lans(_ordered(subnets), _ordered(routers))


def _ordered(networks: set[Network]) -> tuple[Network, ...]:
    return tuple(sorted(networks, key=lambda network: (network.version, str(network))))


def _default_routers() -> Iterator[Network]:
    for _, _, gateway, _, _, _, _, mask, *_ in _rows("route")[1:]:
        if not int(mask, 16):
            yield IPv4Network(int(gateway, 16).to_bytes(4, sys.byteorder))
    for _, length, _, _, gateway, *_ in _rows("ipv6_route"):
        if not int(length, 16):
            yield IPv6Network(int(gateway, 16))


def _is_subnet(route: LanRoute) -> bool:
    """Return whether a route leads to a LAN. A default route or a route to one address does not."""
    network = route.network
    return (
        0 < network.prefixlen < network.max_prefixlen
        and not network.is_multicast
        and not route.interface.startswith(POD_INTERFACE_PREFIX)
    )


def mac_of(sock: socket.socket, name: str) -> bytes:
    """Return the MAC address of an interface, or b"" if it is missing or is not Ethernet."""
    answer = _get(sock, _SIOCGIFHWADDR, name)
    return answer[2:8] if struct.unpack_from("H", answer)[0] == _ETHERNET else b""


def _get(sock: socket.socket, request: int, name: str) -> bytes:
    """Return a property of an interface, or zeros if the interface is missing."""
    try:
        return fcntl.ioctl(sock.fileno(), request, struct.pack(_IFREQ, name.encode()))[_IFNAMSIZ:]
    except OSError:
        return bytes(8)


def _routes(*, ipv6: bool) -> Iterator[LanRoute]:
    if ipv6:
        for target, length, _, _, gateway, metric, *_, name in _rows("ipv6_route"):
            if not int(gateway, 16):
                yield LanRoute(name, IPv6Network((int(target, 16), int(length, 16))), int(metric, 16))
        return
    for name, target, gateway, _, _, _, metric, mask, *_ in _rows("route")[1:]:
        if not int(gateway, 16):
            address = int(target, 16).to_bytes(4, sys.byteorder)
            yield LanRoute(name, IPv4Network((address, int(mask, 16).bit_count())), int(metric))


def _rows(name: str) -> list[list[str]]:
    file = _PROC / name
    return [line.split() for line in file.read_text().splitlines()] if file.exists() else []
