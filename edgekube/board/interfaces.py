"""The network interfaces that lead to a LAN, by psutil."""

import contextlib
import socket
from ipaddress import IPv4Interface, IPv6Interface

import psutil

INTERNAL = ("ek", "br-", "cni", "docker", "flannel", "kube", "lxc", "lxdbr", "podman", "veth", "wwan")
"""Beginnings of names of interfaces that lead to pods, containers or a mobile network."""


def lan_interfaces() -> dict[int, tuple[IPv4Interface | IPv6Interface, ...]]:
    """Return the addresses of the interfaces that are up and can multicast, by interface index."""
    states = psutil.net_if_stats()
    found: dict[int, tuple[IPv4Interface | IPv6Interface, ...]] = {}
    for name, addresses in psutil.net_if_addrs().items():
        flags = set(states[name].flags.split(",")) if name in states else set()
        if name.startswith(INTERNAL) or ":" in name or not {"up", "broadcast", "multicast"} <= flags:
            continue
        four = [
            IPv4Interface(f"{each.address}/{each.netmask}")
            for each in addresses
            if each.family == socket.AF_INET
        ]
        six = [
            IPv6Interface(each.address.partition("%")[0])
            for each in addresses
            if each.family == socket.AF_INET6
        ]
        if four or six:
            with contextlib.suppress(OSError):  # It was removed meanwhile.
                found[socket.if_nametoindex(name)] = (*four, *six)
    return found
