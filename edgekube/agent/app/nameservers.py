"""Track the machine's name servers in resolv.conf(5), which change when its network changes."""

import asyncio
import logging
from collections.abc import Callable, Collection
from ipaddress import ip_address
from pathlib import Path

from edgekube.agent.kubelet.volumes.etc import parse

log = logging.getLogger(__name__)

RESOLV_CONF = Path("/etc/resolv.conf")
_POLL_SECONDS = 5.0
"""The polling interval.

The file is polled because it is small, and because it is often a symlink to a file that other programs
replace, which cannot be watched.
"""


def read(own: Collection[str], *, settings: Path = RESOLV_CONF) -> tuple[str, ...]:
    """Return the name servers in a resolv.conf file, except for the addresses in `own`.

    The result is empty if the file is unreadable or lists no usable server.
    """
    try:
        servers = parse(settings.read_text()).nameservers
    except (OSError, UnicodeDecodeError):
        return ()
    return tuple(server for server in servers if server not in own and _is_address(server))


async def follow(
    own: Collection[str], on_change: Callable[[tuple[str, ...]], None], *, settings: Path = RESOLV_CONF
) -> None:
    """Poll a resolv.conf file and report changes of its name servers, until canceled.

    The first servers that are found are reported too, because the caller may have read the file much earlier.
    If the file no longer lists any server, nothing is reported and the previous servers stay in use.

    Args:
        own: The addresses of the cluster's own DNS server, which are ignored.
        on_change: A function that is called with the new name servers.
        settings: The path of the resolv.conf file.
    """
    known: tuple[str, ...] = ()
    while True:
        found = read(own, settings=settings)
        if found and found != known:
            log.info("the name servers are %s", ", ".join(found))
            known = found
            on_change(found)
        await asyncio.sleep(_POLL_SECONDS)


def _is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    # Skip link-local addresses such as `fe80::1%eth0`, because they also need an interface.
    return "%" not in text
