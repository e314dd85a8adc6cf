"""Classifies and formats host names and IP addresses."""

import socket
from ipaddress import ip_address


def is_loopback(host: str) -> bool:
    """Return whether a host name or an IP address always refers to this machine."""
    try:
        return ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def socket_family(address: str) -> socket.AddressFamily:
    """Return AF_INET6 for an IPv6 address, and AF_INET for an IPv4 address or a host name."""
    return socket.AF_INET6 if ":" in address else socket.AF_INET


def url_host(host: str) -> str:
    """Return a host as it is written in a URL or before a port, with brackets around an IPv6 address."""
    return f"[{host}]" if ":" in host else host
