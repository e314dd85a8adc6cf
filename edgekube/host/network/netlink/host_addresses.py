"""Lists this node's IP addresses and watches for changes through rtnetlink(7) notifications.

One change produces several notifications, and starting or stopping a pod produces more. The waiting task
wakes up once for all pending notifications, and only for those that can affect the routes between nodes.
"""

import asyncio
import math
import socket
from ipaddress import ip_network
from typing import Self

from pyroute2.netlink import rtnl

from edgekube.host.network.base import NodeAddress
from edgekube.host.network.netlink.rtnetlink import PROTOCOL, RULE_PRIORITY, Rtnetlink, address_bits
from edgekube.host.network.netlink.rtnetlink_socket import Message, RtnetlinkEvents

_GROUPS = (
    rtnl.RTMGRP_LINK
    | rtnl.RTMGRP_IPV4_IFADDR
    | rtnl.RTMGRP_IPV4_ROUTE
    | rtnl.RTMGRP_IPV6_IFADDR
    | rtnl.RTMGRP_IPV6_ROUTE
    | rtnl.RTMGRP_IPV4_RULE
    | rtnl.RTMGRP_IPV6_RULE
)
_DEFAULT_ROUTE_PREFIX_LENGTH = 0
"""The prefix length of a default route. The default route determines the node's primary address."""


class LinuxHostAddresses:
    """Implements `HostAddresses` for the network namespace of the thread that creates it."""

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
        """Wait until addresses, interfaces or edgekube's routes may have changed.

        Changes since the previous call count too. Only one task may wait at a time.
        """
        self._events.start()
        await self._changed.wait()
        self._changed.clear()

    def _handle(self, message: Message | None) -> None:
        # When notifications were lost, anything may have changed.
        if message is None or _is_relevant(message):
            self._changed.set()

    async def addresses(self) -> list[NodeAddress]:
        """Return this node's IP addresses with IPv4 first, excluding those of the pod network."""
        kernel = self._kernel
        links = {
            link.index: link
            for link in await kernel.links()
            if link.up and not link.loopback and not _is_ours(link.name)
        }
        gateways = await kernel.default_metrics(socket.AF_INET)
        gateways6 = await kernel.default_metrics(socket.AF_INET6)
        found = [item for item in await kernel.addresses() if item.index in links]
        # sorted() is stable, so addresses of equal rank keep the kernel's order.
        ranked = sorted(found, key=lambda item: (":" in item.address, gateways.get(item.index, math.inf)))
        return [
            NodeAddress(
                links[item.index].name,
                item.address,
                default=item.index in gateways,
                may_be_virtual=links[item.index].is_broadcast
                and item.is_permanent
                and item.prefix == address_bits(item.address),
                is_leased=not item.is_permanent,
                metric=(gateways6 if ":" in item.address else gateways).get(item.index),
                subnet=str(ip_network((item.address, item.prefix), strict=False)),
                has_carrier=links[item.index].has_carrier,
            )
            for item in ranked
        ]

    async def neighbors(self) -> frozenset[str]:
        """Return the addresses of the hosts whose MAC address the kernel has learned through ARP or NDP."""
        entries = self._kernel.dump("neighbors", "neigh", family=socket.AF_UNSPEC)
        return frozenset([each.get_attr("NDA_DST") async for each in entries if each.get_attr("NDA_LLADDR")])


def _is_relevant(message: Message) -> bool:
    """Return whether a netlink notification can affect the node's addresses or inter-node routes."""
    kind = message["header"]["type"]
    if kind in {rtnl.RTM_NEWADDR, rtnl.RTM_DELADDR}:
        if message["family"] == socket.AF_INET6:
            # Ignore link-local addresses, which every interface has, and edgekube's own /128 addresses.
            return bool(message["scope"] == 0 and message["prefixlen"] < 128)
        # The host's end of a veth pair has no address. The label identifies edgekube's other interfaces.
        return not _is_ours(message.get_attr("IFA_LABEL") or "")
    if kind in {rtnl.RTM_NEWLINK, rtnl.RTM_DELLINK}:
        return not _is_pod_link(message.get_attr("IFLA_IFNAME") or "")
    if kind in {rtnl.RTM_NEWROUTE, rtnl.RTM_DELROUTE}:
        length = message["dst_len"]
        # Ignore /128 routes. The kernel reports a pod's IPv6 route as removed when its interface is deleted.
        removed = kind == rtnl.RTM_DELROUTE and message["proto"] == PROTOCOL and length < 128
        return bool(length == _DEFAULT_ROUTE_PREFIX_LENGTH or removed)
    return bool(kind == rtnl.RTM_DELRULE and message.get_attr("FRA_PRIORITY") == RULE_PRIORITY)


def _is_ours(name: str) -> bool:
    return name.startswith("ek")


def _is_pod_link(name: str) -> bool:
    return _is_ours(name) and len(name) == len("ek00000000")
