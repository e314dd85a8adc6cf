"""Lists a machine's Ethernet interfaces, and chooses those on which an IP address is announced.

A board often has both Ethernet and Wi-Fi on one LAN. Only the interface that the kernel prefers for that LAN
announces an address, so that clients do not use the slower one. See netdevice(7) and proc_net(5).
"""

import ctypes
import fcntl
import socket
import struct
import sys
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_address
from pathlib import Path
from typing import NamedTuple

POD_INTERFACE_PREFIX = "ek"
"""The name prefix of the pod network's interfaces. Nothing is announced on them."""
_SIOCGIFCONF = 0x8912
_SIOCGIFFLAGS = 0x8913
_SIOCGIFHWADDR = 0x8927
_IFNAMSIZ = 16
_ETHERNET = 1
_RUNNING = 0x40
_IFCONF_BUFFER_BYTES = 40 * 256
_IFREQ = "16s24x"
_PROC = Path("/proc/thread-self/net")


class LanRoute(NamedTuple):
    """A route to a network that an interface reaches without a gateway. A lower metric is preferred."""

    interface: str
    network: IPv4Network | IPv6Network
    metric: int


@dataclass(frozen=True, slots=True, kw_only=True)
class LanInterfaces:
    """The Ethernet and Wi-Fi interfaces that have an address of one IP family."""

    macs: Mapping[str, bytes]
    """The MAC address of each interface, by name."""
    running: frozenset[str]
    """The interfaces that have a carrier signal."""
    routes: tuple[LanRoute, ...]

    def preferred(self, address: str) -> str:
        """Return the best running interface on the LAN of `address`, or "" if there is none."""
        routes = (route for route in self._routes_to(address) if route.interface in self.running)
        best = min(routes, key=lambda route: (-route.network.prefixlen, route.metric), default=None)
        return best.interface if best else ""

    def redundant(self, address: str) -> frozenset[str]:
        """Return the interfaces that are on the LAN of `address`, except the preferred one."""
        preferred = self.preferred(address)
        return frozenset(route.interface for route in self._routes_to(address) if preferred) - {preferred}

    def announcing(self, address: str) -> frozenset[str]:
        """Return the interfaces on which `address` is announced."""
        return self.running - self.redundant(address)

    def _routes_to(self, address: str) -> list[LanRoute]:
        target = ip_address(address)
        return [route for route in self.routes if target in route.network]


def read_interfaces(sock: socket.socket, *, ipv6: bool) -> LanInterfaces:
    """Read the interfaces of the calling thread's network namespace, to which `sock` must belong."""
    names = [row[5] for row in _rows("if_inet6")] if ipv6 else _names4(sock)
    lan_names = [name for name in dict.fromkeys(names) if not name.startswith(POD_INTERFACE_PREFIX)]
    macs = {name: mac for name in lan_names if (mac := mac_of(sock, name))}
    running = (
        name for name in macs if struct.unpack_from("H", _get(sock, _SIOCGIFFLAGS, name))[0] & _RUNNING
    )
    return LanInterfaces(macs=macs, running=frozenset(running), routes=tuple(_routes(macs, ipv6=ipv6)))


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


def _names4(sock: socket.socket) -> list[str]:
    buffer = ctypes.create_string_buffer(_IFCONF_BUFFER_BYTES)
    request = struct.pack("iP", _IFCONF_BUFFER_BYTES, ctypes.addressof(buffer))
    (size, _) = struct.unpack("iP", fcntl.ioctl(sock.fileno(), _SIOCGIFCONF, request))
    entry = struct.calcsize(_IFREQ)
    labels = (buffer.raw[at : at + _IFNAMSIZ].split(b"\0", 1)[0].decode() for at in range(0, size, entry))
    # An additional address can have a label such as eth0:1.
    return [label.partition(":")[0] for label in labels]


def _routes(names: Mapping[str, bytes], *, ipv6: bool) -> Iterator[LanRoute]:
    if ipv6:
        for target, length, _, _, gateway, metric, *_, name in _rows("ipv6_route"):
            if name in names and not int(gateway, 16):
                yield LanRoute(name, IPv6Network((int(target, 16), int(length, 16))), int(metric, 16))
        return
    for name, target, gateway, _, _, _, metric, mask, *_ in _rows("route")[1:]:
        if name in names and not int(gateway, 16):
            address = int(target, 16).to_bytes(4, sys.byteorder)
            yield LanRoute(name, IPv4Network((address, int(mask, 16).bit_count())), int(metric))


def _rows(name: str) -> list[list[str]]:
    file = _PROC / name
    return [line.split() for line in file.read_text().splitlines()] if file.exists() else []
