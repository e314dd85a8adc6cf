"""Composes the counters that a node's data budget is charged by."""

import asyncio
import logging
import socket
from collections.abc import Collection, Mapping

from edgekube.board.interfaces import lan_interfaces
from edgekube.network.base import NetworkError
from edgekube.network.nftables import uplink_counter

log = logging.getLogger(__name__)


async def bytes_beyond_lan(interface: str, *, pod_cidrs: Collection[str]) -> Mapping[str, int]:
    """Return counters of what left or entered the interface's LAN; none if it has no LAN, or the kernel cannot tell."""

    def read() -> Mapping[str, int]:
        addresses = lan_interfaces().get(socket.if_nametoindex(interface), ())
        lans = [
            str(each.network if each.version == 4 else each.network.supernet(new_prefix=64))
            for each in addresses
            if not each.is_link_local
        ]
        return uplink_counter.read(interface, lans, pod_cidrs=pod_cidrs) if lans else {}

    try:
        return await asyncio.to_thread(read)
    except (NetworkError, OSError) as error:
        log.debug("all bytes of %s count: %s", interface, error)
        return {}
