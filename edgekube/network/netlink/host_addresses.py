"""
This node's own addresses, and a signal when they, its links or our routes change (rtnetlink(7) groups).

One change consists of several notifications, and pods coming and going cause more: a waiter is woken once
for all that are there, and only by those that can matter to the routes between nodes.
"""

import asyncio
import socket
from typing import Self

from pyroute2.netlink import rtnl

from edgekube.network.base import NodeAddress
from edgekube.network.netlink.rtnetlink import PROTOCOL, Rtnetlink
from edgekube.network.netlink.rtnetlink_socket import Message, RtnetlinkEvents

_GROUPS = (
    rtnl.RTMGRP_LINK
    | rtnl.RTMGRP_IPV4_IFADDR
    | rtnl.RTMGRP_IPV4_ROUTE
    | rtnl.RTMGRP_IPV6_IFADDR
    | rtnl.RTMGRP_IPV6_ROUTE
)
_DEFAULT = 0
"""The prefix length of the default route, which tells which address is the node's."""


class LinuxHostAddresses:
    """HostAddresses of the network namespace that the process (or the thread that makes it) is in."""

    def __init__(self) -> None:
        self._changed = asyncio.Event()
        self._kernel = Rtnetlink()
        self._events = RtnetlinkEvents(_GROUPS, self._handle)

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the sockets."""
        self._events.close()
        self._kernel.close()

    async def changed(self) -> None:
        """Wait until addresses, links or our routes may have changed since the last call; one waiter at a time."""
        self._events.start()
        await self._changed.wait()
        self._changed.clear()

    def _handle(self, message: Message | None) -> None:
        # When notifications were lost, anything may have changed.
        if message is None or _matters(message):
            self._changed.set()

    async def addresses(self) -> list[NodeAddress]:
        """Return this node's addresses, IPv4 first, not the pod network's."""
        kernel = self._kernel
        names = {
            link.index: link.name
            for link in await kernel.links()
            if link.up and not link.loopback and not _is_ours(link.name)
        }
        gateways = {index: number for number, index in enumerate(await kernel.default_interfaces())}
        found = [item for item in await kernel.addresses() if item.index in names]
        # sorted() is stable: the kernel's own order where nothing else decides.
        ranked = sorted(
            found, key=lambda item: (":" in item.address, gateways.get(item.index, len(gateways)))
        )
        return [NodeAddress(names[item.index], item.address, item.index in gateways) for item in ranked]


def _matters(message: Message) -> bool:
    kind = message["header"]["type"]
    if kind in {rtnl.RTM_NEWADDR, rtnl.RTM_DELADDR}:
        if message["family"] == socket.AF_INET6:
            # Every interface has a link-local one, and ours have single ones (/128).
            return bool(message["scope"] == 0 and message["prefixlen"] < 128)
        # Pods' ends have no address on the node's side, and our own interfaces' labels tell whose they are.
        return not _is_ours(message.get_attr("IFA_LABEL") or "")
    if kind in {rtnl.RTM_NEWLINK, rtnl.RTM_DELLINK}:
        return not _is_pod_link(message.get_attr("IFLA_IFNAME") or "")
    if kind in {rtnl.RTM_NEWROUTE, rtnl.RTM_DELROUTE}:
        length = message["dst_len"]
        # The kernel also announces a pod's own IPv6 route when its interface goes.
        removed = kind == rtnl.RTM_DELROUTE and message["proto"] == PROTOCOL and length < 128
        return bool(length == _DEFAULT or removed)
    return False


def _is_ours(name: str) -> bool:
    return name.startswith("ek")


def _is_pod_link(name: str) -> bool:
    return _is_ours(name) and len(name) == len("ek00000000")
