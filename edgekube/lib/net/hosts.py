"""Classifies and formats host names and IP addresses."""

import socket
from collections.abc import Sequence
from ipaddress import ip_address


def is_loopback(host: str) -> bool:
    """Return whether a host name or an IP address always refers to this machine."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def local_address(bound: Sequence[str]) -> str:
    """Return the address at which this machine reaches its own server, which listens on `bound`."""
    return "127.0.0.1" if {"0.0.0.0", "::", "127.0.0.1"} & set(bound) else bound[0]


def socket_family(address: str) -> socket.AddressFamily:
    """Return AF_INET6 for an IPv6 address, and AF_INET for an IPv4 address or a host name."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def url_host(host: str) -> str:
    """Return a host as it is written in a URL or before a port, with brackets around an IPv6 address."""
    return f"[{host}]" if ":" in host else host


def canonical_ip(address: str) -> str:
    """Return an IP address in canonical form (RFC 5952). An invalid address is returned unchanged."""
    try:
        return str(ip_address(address))
    except ValueError:
        return address
