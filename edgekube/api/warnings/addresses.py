"""Warns about IP addresses that are not in canonical form (RFC 5952, KEP-4858)."""

import ipaddress
from collections.abc import Iterator


def address(path: str, text: str) -> Iterator[str]:
    """Yield a warning if a valid IPv6 address is not in canonical form."""
    try:
        canonical = str(ipaddress.ip_address(text))
    except ValueError:
        return
    if canonical != text:
        yield f'{path}: IPv6 address "{text}" should be in RFC 5952 canonical format ("{canonical}")'


def network(path: str, text: str) -> Iterator[str]:
    """Yield a warning if a valid IPv4 or IPv6 CIDR is not in canonical form."""
    try:
        canonical = str(ipaddress.ip_network(text, strict=False))
    except ValueError:
        return
    if canonical != text:
        yield f'{path}: IPv6 CIDR value "{text}" should be in RFC 5952 canonical format ("{canonical}")'
