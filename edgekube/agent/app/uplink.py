"""Measure the network traffic that counts against a node's limit on a metered connection."""

import asyncio
import logging
import socket
from collections.abc import Collection, Mapping

from edgekube.host.board.interfaces import lan_interfaces
from edgekube.host.network.base import NetworkError
from edgekube.host.network.nftables import uplink_counter

log = logging.getLogger(__name__)


async def bytes_beyond_lan(interface: str, *, pod_cidrs: Collection[str]) -> Mapping[str, int]:
    """Return an interface's byte counters for traffic to and from hosts outside its LAN.

    The result is empty if the interface has no LAN or the kernel cannot provide the counters.
    """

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
        log.debug(
            "cannot measure LAN traffic on %s separately, so all traffic on this interface counts "
            "against the node's data budget: %s",
            interface,
            error,
        )
        return {}
