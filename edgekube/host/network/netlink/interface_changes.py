"""Detects that another program has changed one of edgekube's interfaces, through rtnetlink(7) notifications.

An interface is watched only after its setup is complete, so starting or removing a pod causes no repair. The
notifications are read with `struct`, because decoding them with pyroute2 would slow down every pod's start.
"""

import asyncio
import socket
import struct
from collections.abc import Iterable, Iterator
from ipaddress import ip_network
from itertools import islice

from pyroute2.netlink import rtnl

from edgekube.host.network.netlink.messages import Reply, attributes, messages
from edgekube.host.network.netlink.rtnetlink import KERNEL_PROTOCOL, MAIN_TABLE, PROTOCOL, RULE_PRIORITY, Link
from edgekube.host.network.netlink.rtnetlink_socket import open_socket

_NETCONF_GROUPS = 1 << 23 | 1 << 24
"""RTNLGRP_IPV4_NETCONF and RTNLGRP_IPV6_NETCONF, which report changes of the `forwarding` sysctls."""
_GROUPS = (
    rtnl.RTMGRP_LINK
    | rtnl.RTMGRP_TC
    | rtnl.RTMGRP_IPV4_IFADDR
    | rtnl.RTMGRP_IPV6_IFADDR
    | rtnl.RTMGRP_IPV4_ROUTE
    | rtnl.RTMGRP_IPV6_ROUTE
    | rtnl.RTMGRP_IPV4_RULE
    | rtnl.RTMGRP_IPV6_RULE
    | _NETCONF_GROUPS
)
_TRAFFIC_CONTROL = frozenset({rtnl.RTM_NEWQDISC, rtnl.RTM_DELQDISC, rtnl.RTM_DELTFILTER})
_RTM_NEWNETCONF = 80
_NETCONFA_IFINDEX = 1
_NETCONFA_FORWARDING = 2
_ALL_INTERFACES = -1
_IFF_UP = 1
_FRA_PRIORITY = 6
_IFLA_ADDRESS = 1
_IFLA_MTU = 4
_IFLA_MASTER = 10
_LOCAL_TABLE = 255
_RTA_DST = 1
_RTA_OIF = 4
_SCOPE_GLOBAL = 0
_LINK = struct.Struct("=4xiI4x")
"""The index and the flags in `struct ifinfomsg`."""
_ADDRESS = struct.Struct("=3xBi")
"""The scope and the interface index in `struct ifaddrmsg`."""
_ROUTE = struct.Struct("=4xBB6x")
"""The table and the protocol in `struct rtmsg`, which has the size of `struct fib_rule_hdr`."""
_QDISC = struct.Struct("=4xi")
"""The interface index in `struct tcmsg`."""
_READ_BYTES = 1 << 16
_MAX_PEER_READS = 256
"""Limits how long the notifications from pods can occupy one event loop iteration."""


class InterfaceChanges:
    """Watches interfaces in the network namespace of the thread that creates it.

    Args:
        cidrs: The destinations to which only edgekube should add routes. If there are any, routing rules and
            the forwarding of all interfaces are watched too.
    """

    def __init__(self, cidrs: Iterable[str] = ()) -> None:
        self._networks = tuple(map(ip_network, cidrs))
        self._socket = open_socket(_GROUPS)
        self._peer_socket = open_socket(rtnl.RTMGRP_LINK, all_namespaces=True)
        self._watched: dict[str, int] = {}
        self._peers: dict[str, tuple[int | None, Link]] = {}
        """The namespace ID and the state of the other end of each veth pair, by this end's name."""
        self._mtus: dict[int, int] = {}
        """The expected MTU of each watched interface by index, or 0 for any MTU."""
        self._macs: dict[int, str] = {}
        self._changed = asyncio.Event()

    def close(self) -> None:
        """Close the sockets."""
        self._socket.close()
        self._peer_socket.close()

    def watch(self, name: str, index: int, *, mtu: int = 0, mac: str = "") -> None:
        """Report all later changes of an interface. The defaults accept any MTU and any MAC address."""
        self._read()
        self.forget(name)
        self._watched[name] = index
        self._mtus[index] = mtu
        self._macs[index] = mac

    def watch_peer(self, link: Link, peer: Link) -> None:
        """Report when the other end of a watched veth pair changes its MAC address."""
        self._peers[link.name] = (link.peer_namespace, peer)

    def forget(self, name: str) -> None:
        """Stop watching an interface and its peer."""
        self._peers.pop(name, None)
        index = self._watched.pop(name, 0)
        self._mtus.pop(index, None)
        self._macs.pop(index, None)

    def take(self) -> bool:
        """Return whether anything has changed since the previous call of this method or of `wait`."""
        self._read()
        has_changed = self._changed.is_set()
        self._changed.clear()
        return has_changed

    async def wait(self) -> None:
        """Wait until `take` would return True. Only one task may wait at a time."""
        loop = asyncio.get_running_loop()
        descriptors = (self._socket.fileno(), self._peer_socket.fileno())
        for descriptor in descriptors:
            loop.add_reader(descriptor, self._read)
        try:
            while not self.take():
                await self._changed.wait()
        finally:
            for descriptor in descriptors:
                loop.remove_reader(descriptor)

    def _read(self) -> None:
        for _namespace, message in self._receive(self._socket):
            if self._is_relevant(message):
                self._changed.set()
        for namespace, message in islice(self._receive(self._peer_socket), _MAX_PEER_READS):
            if namespace is not None and self._has_peer_changed(namespace, message):
                self._changed.set()

    def _receive(self, sock: socket.socket) -> Iterator[tuple[int | None, Reply]]:
        """Yield each queued notification with the ID of its namespace, which is None for this namespace."""
        while True:
            try:
                data, ancillary, _flags, _sender = sock.recvmsg(_READ_BYTES, socket.CMSG_SPACE(4))
            except BlockingIOError:
                return
            except OSError:
                # Notifications were lost (ENOBUFS), so anything may have changed.
                self._changed.set()
                return
            namespace = next((_integer(value) for _level, _type, value in ancillary), None)
            yield from ((namespace, message) for message in messages(data))

    def _has_peer_changed(self, namespace: int, message: Reply) -> bool:
        if message.type != rtnl.RTM_NEWLINK:
            return False
        index, _flags = _LINK.unpack_from(message.body)
        return any(
            attributes(message.body, _LINK.size).get(_IFLA_ADDRESS, b"").hex(":") != peer.mac
            for peer_namespace, peer in self._peers.values()
            if (peer_namespace, peer.index) == (namespace, index)
        )

    def _is_relevant(self, message: Reply) -> bool:
        kind = message.type
        body = message.body
        if kind in {rtnl.RTM_NEWLINK, rtnl.RTM_DELLINK}:
            return self._is_link_relevant(message)
        if kind in {rtnl.RTM_NEWROUTE, rtnl.RTM_DELROUTE}:
            return self._is_route_relevant(message)
        if kind in {rtnl.RTM_NEWADDR, rtnl.RTM_DELADDR}:
            scope, index = _ADDRESS.unpack_from(body)
            return scope == _SCOPE_GLOBAL and index in self._mtus
        if kind in {rtnl.RTM_NEWRULE, rtnl.RTM_DELRULE}:
            priority = _integer(attributes(body, _ROUTE.size).get(_FRA_PRIORITY, b""))
            return bool(self._networks) and priority < RULE_PRIORITY
        if kind == _RTM_NEWNETCONF:
            return self._is_forwarding_relevant(message)
        return kind in _TRAFFIC_CONTROL and _QDISC.unpack_from(body)[0] in self._mtus

    def _is_forwarding_relevant(self, message: Reply) -> bool:
        values = attributes(message.body, 4)
        index = _integer(values.get(_NETCONFA_IFINDEX, b""))
        if index == _ALL_INTERFACES or index in self._mtus:
            return values.get(_NETCONFA_FORWARDING) == bytes(4)
        # The notification about a new interface lists all settings. Enabling can end a reported problem.
        is_change = values.keys() == {_NETCONFA_IFINDEX, _NETCONFA_FORWARDING}
        return bool(self._networks) and is_change and message.body[0] == socket.AF_INET

    def _is_link_relevant(self, message: Reply) -> bool:
        # The kernel sends no notification for the IPv4 routes that it removes when an interface goes down.
        index, flags = _LINK.unpack_from(message.body)
        if index not in self._mtus:
            return False
        values = attributes(message.body, _LINK.size)
        return (
            message.type == rtnl.RTM_DELLINK
            or not flags & _IFF_UP
            or _IFLA_MASTER in values
            or self._mtus[index] not in {0, _integer(values.get(_IFLA_MTU, b""))}
            or self._macs[index] not in {"", values.get(_IFLA_ADDRESS, b"").hex(":")}
        )

    def _is_route_relevant(self, message: Reply) -> bool:
        table, protocol = _ROUTE.unpack_from(message.body)
        is_added = message.type == rtnl.RTM_NEWROUTE
        # The deletion of another program's route can end a reported problem.
        if protocol == KERNEL_PROTOCOL or (is_added and protocol == PROTOCOL):
            return False
        values = attributes(message.body, _ROUTE.size)
        if table == MAIN_TABLE and _integer(values.get(_RTA_OIF, b"")) in self._mtus:
            return True
        family, prefix = message.body[:2]
        if protocol == PROTOCOL or table == _LOCAL_TABLE or family not in {socket.AF_INET, socket.AF_INET6}:
            return False
        # A route that replaces one of edgekube's causes no notification about the replaced route.
        unspecified = bytes(4 if family == socket.AF_INET else 16)
        target = ip_network((values.get(_RTA_DST, unspecified), prefix), strict=False)
        # A wider route can take precedence only from another table.
        return any(
            target[0] in network or (table != MAIN_TABLE and network[0] in target)
            for network in self._networks
        )


def _integer(value: bytes) -> int:
    return int(struct.unpack("=i", value)[0]) if value else 0
