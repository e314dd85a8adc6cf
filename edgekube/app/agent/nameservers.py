"""Follows the machine's own name servers (resolv.conf(5)), which change with its network."""

import asyncio
import logging
from collections.abc import Callable, Collection
from ipaddress import ip_address
from pathlib import Path

log = logging.getLogger(__name__)

SETTINGS = Path("/etc/resolv.conf")
_LOOK = 5.0
"""Seconds between two looks: the file is small, and a link to one that others replace cannot be watched."""


def read(own: Collection[str], *, settings: Path = SETTINGS) -> tuple[str, ...]:
    """Return the servers, without ourselves; () if there are none."""
    try:
        lines = settings.read_text().splitlines()
    except (OSError, UnicodeDecodeError):
        return ()
    words = [line.split() for line in lines]
    servers = (word[1] for word in words if len(word) > 1 and word[0] == "nameserver")
    return tuple(server for server in servers if server not in own and _is_address(server))


async def follow(
    own: Collection[str], tell: Callable[[tuple[str, ...]], None], *, settings: Path = SETTINGS
) -> None:
    """Call `tell` with the servers whenever there are others, until cancelled; those that are gone without others stay."""
    known = read(own, settings=settings)
    while True:
        await asyncio.sleep(_LOOK)
        found = read(own, settings=settings)
        if found and found != known:
            log.info("name servers are %s now", ", ".join(found))
            known = found
            tell(found)


def _is_address(text: str) -> bool:
    try:
        ip_address(text)
    except ValueError:
        return False
    # Link-local ones (`fe80::1%eth0`) would need their interface.
    return "%" not in text
