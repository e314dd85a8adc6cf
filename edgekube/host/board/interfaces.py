"""Find the network interfaces that connect to a LAN, using psutil."""

import contextlib
import socket
from ipaddress import IPv4Interface, IPv6Interface

import psutil

from edgekube.lib.net.interface_names import is_internal


def lan_interfaces() -> dict[int, tuple[IPv4Interface | IPv6Interface, ...]]:
    """Return the addresses of the interfaces that are up and can multicast, by interface index."""
    states = psutil.net_if_stats()
    interfaces: dict[int, tuple[IPv4Interface | IPv6Interface, ...]] = {}
    for name, addresses in psutil.net_if_addrs().items():
        flags = set(states[name].flags.split(",")) if name in states else set()
        if is_internal(name) or ":" in name or not {"up", "broadcast", "multicast"} <= flags:
            continue
        ipv4 = [
            IPv4Interface(f"{each.address}/{each.netmask}")
            for each in addresses
            if each.family == socket.AF_INET
        ]
        ipv6 = [
            IPv6Interface(each.address.partition("%")[0])
            for each in addresses
            if each.family == socket.AF_INET6
        ]
        if ipv4 or ipv6:
            with contextlib.suppress(OSError):  # The interface was just removed.
                interfaces[socket.if_nametoindex(name)] = (*ipv4, *ipv6)
    return interfaces


def own_addresses() -> set[str]:
    """Return the IP addresses of all interfaces."""
    return {
        each.address
        for addresses in psutil.net_if_addrs().values()
        for each in addresses
        if each.family in {socket.AF_INET, socket.AF_INET6}
    }
