"""Resolves user-provided hosts to addresses that the API server is allowed to connect to.

Users and nodes write Services, endpoints and pod statuses. They must not be able to use them to reach the
server's loopback or link-local addresses. A name is resolved only once, and the connection goes to the
address that was checked. The check corresponds to proxy.IsProxyableHostname in Kubernetes.
"""

import asyncio
import socket
from ipaddress import IPv6Address, ip_address

from edgekube.api.errors import ServiceUnavailable


def is_allowed(address: str) -> bool:
    """Return True unless an IP address is loopback, link-local, multicast or unspecified.

    An IPv4 address that is embedded in an IPv6 address is checked as IPv4.
    """
    parsed = ip_address(address.partition("%")[0])
    if isinstance(parsed, IPv6Address) and (inner := parsed.ipv4_mapped or parsed.sixtofour) is not None:
        parsed = inner
    return not (parsed.is_loopback or parsed.is_link_local or parsed.is_multicast or parsed.is_unspecified)


async def resolve_allowed(host: str, port: int) -> str:
    """Resolve a host and return its first address.

    Raises:
        ServiceUnavailable: The host has no address, or one of its addresses is not allowed.
    """
    try:
        results = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise ServiceUnavailable(f"cannot resolve {host!r}: {error}") from error
    addresses = [str(item[4][0]) for item in results]
    if not addresses or not all(map(is_allowed, addresses)):
        raise ServiceUnavailable(
            f"address not allowed: {host}. The API server does not connect to loopback, link-local, "
            "multicast or unspecified addresses"
        )
    return addresses[0]
