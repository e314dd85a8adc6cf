"""
Resolution of hosts that users name, to addresses the API server may connect to (apimachinery: proxy.IsProxyableHostname).

Services, endpoints and pods' statuses are written by users and nodes. What listens on this machine's own loopback, or on
its link, is none of theirs: a name is resolved once, and the address that was checked is the one connected to.
"""

import asyncio
import socket
from ipaddress import IPv6Address, ip_address

from edgekube.api.errors import ServiceUnavailable


def is_allowed(address: str) -> bool:
    """Whether an IP address (any spelling that `ipaddress` reads) is neither loopback, link-local, multicast nor unspecified."""
    found = ip_address(address.partition("%")[0])
    if isinstance(found, IPv6Address) and (inner := found.ipv4_mapped or found.sixtofour) is not None:
        found = inner
    return not (found.is_loopback or found.is_link_local or found.is_multicast or found.is_unspecified)


async def resolve_allowed(host: str, port: int) -> str:
    """Return the first address of `host`; raises ServiceUnavailable if it has none, or if one of them is not allowed."""
    try:
        found = await asyncio.get_running_loop().getaddrinfo(host, port, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError) as error:
        raise ServiceUnavailable(f"no address for {host!r}: {error}") from error
    addresses = [str(item[4][0]) for item in found]
    if not addresses or not all(map(is_allowed, addresses)):
        raise ServiceUnavailable(f"address not allowed: {host}")
    return addresses[0]
