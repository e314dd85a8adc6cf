"""CEL functions for IP addresses, CIDRs and URLs (k8s.io/apiserver/pkg/cel/library).

Each value is represented by its canonical string.
"""

from collections.abc import Callable, Mapping
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import Any
from urllib.parse import SplitResult, parse_qs, quote, urlsplit

MAX_URL_LENGTH = 16 * 1024
"""Python keeps recently parsed URLs in memory, so their length is limited."""


def parse_ip(text: str) -> IPv4Address | IPv6Address:
    """Parse an IPv4 or IPv6 address.

    Raises:
        ValueError: The address is malformed, has a zone, or is IPv4-mapped.
    """
    address = ip_address(text)
    if isinstance(address, IPv6Address) and (address.scope_id or address.ipv4_mapped):
        raise ValueError(f"IP address {text} must not have a zone (such as %eth0) or be IPv4-mapped")
    return address


def parse_cidr(text: str) -> str:
    """Normalize a CIDR without clearing the host bits of its address.

    Raises:
        ValueError: The CIDR is malformed.
    """
    address, _, length = text.partition("/")
    if length != str(_network(text).prefixlen):
        raise ValueError(f"network address parse error during conversion from string: {text}")
    return f"{parse_ip(address)}/{length}"


def parse_url(text: str) -> str:
    """Check that the text is an absolute URL or an absolute path, and return it unchanged.

    Raises:
        ValueError: The text is neither.
    """
    parts = _split_url(text)
    _, colon, port = _host(text).rpartition("]")[2].rpartition(":")
    if (
        not (parts.scheme or text.startswith("/"))
        or " " in parts.netloc
        or (colon and port.strip("0123456789"))
    ):
        raise ValueError(f"URL parse error during conversion from string: {text}")
    return text


def _split_url(text: str) -> SplitResult:
    if len(text) > MAX_URL_LENGTH:
        raise ValueError(f"a URL may have at most {MAX_URL_LENGTH} characters")
    return urlsplit(text)


def _host(url: str) -> str:
    return _split_url(url).netloc.rpartition("@")[2]


def _network(text: str) -> IPv4Network | IPv6Network:
    return ip_network(text, strict=False)


def _contains_cidr(network: str, other: str) -> bool:
    outer = _network(network)
    inner = _network(other)
    return inner.network_address in outer and inner.prefixlen >= outer.prefixlen


def _is_global_unicast(text: str) -> bool:
    address = ip_address(text)
    special = address.is_multicast or address.is_loopback or address.is_link_local or address.is_unspecified
    return not special and text != "255.255.255.255"


def _is_link_local_multicast(text: str) -> bool:
    address = ip_address(text)
    if isinstance(address, IPv4Address):
        return address in IPv4Network("224.0.0.0/24")
    # The low 4 bits of the second byte are the scope (RFC 4291, 2.7).
    return address.is_multicast and address.packed[1] & 0x0F == 2


FUNCTIONS: Mapping[str, Callable[..., Any]] = {
    "url": parse_url,
    "getScheme": lambda text: _split_url(text).scheme,
    "getHostname": lambda text: _split_url(text).hostname or "",
    "getHost": _host,
    "getPort": lambda text: str(_split_url(text).port or ""),
    "getEscapedPath": lambda text: quote(_split_url(text).path, safe="%/:@!$&'()*+,;=[]"),
    "getQuery": lambda text: parse_qs(_split_url(text).query, keep_blank_values=True),
    "ip": lambda text: str(parse_ip(text.partition("/")[0])),
    "ip.isCanonical": lambda text: str(parse_ip(text)) == text,
    "family": lambda text: ip_address(text).version,
    "isLoopback": lambda text: ip_address(text).is_loopback,
    "isUnspecified": lambda text: ip_address(text).is_unspecified,
    "isLinkLocalMulticast": _is_link_local_multicast,
    "isLinkLocalUnicast": lambda text: ip_address(text).is_link_local,
    "isGlobalUnicast": _is_global_unicast,
    "cidr": parse_cidr,
    "containsIP": lambda network, address: ip_address(address) in _network(network),
    "containsCIDR": _contains_cidr,
    "prefixLength": lambda text: _network(text).prefixlen,
    "masked": lambda text: str(_network(text)),
}
