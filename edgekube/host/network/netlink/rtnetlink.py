"""Manages the interfaces, addresses and routes of a network namespace with pyroute2.

See rtnetlink(7). Importing pyroute2 uses 7 MiB of memory, so only code that runs on a node or a server
imports this module.
"""

import errno
import socket
from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from typing import Any, Self

from pyroute2.netlink import NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST
from pyroute2.netlink.exceptions import NetlinkError as Refused

from edgekube.host.network.base import TrafficCounters
from edgekube.host.network.netlink.messages import NetlinkError, ignoring
from edgekube.host.network.netlink.rtnetlink_socket import Message, connect, open_socket
from edgekube.lib.net.hosts import socket_family

PROTOCOL = 69
"""The rtm_protocol value that marks edgekube's routes. It is unassigned in /etc/iproute2/rt_protos."""
KERNEL_PROTOCOL = 2
"""RTPROT_KERNEL, which marks the routes that the kernel derives from addresses."""
MAIN_TABLE = 254
RULE_PRIORITY = 90
"""The priority of edgekube's routing rules. It precedes those of VPNs, such as Tailscale's 5210 to 5270."""

_CREATE_OR_REPLACE = NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE
_UP = 1
_BROADCAST = 2
_LOOPBACK = 8
_MULTICAST = 0x1000
_LOWER_UP = 0x10000
_ONLINK = 4
"""RTNH_F_ONLINK, which treats the gateway as directly reachable even if it is outside the interface's
subnets.
"""
_CLONED = 0x200
_NODAD = 0x02
_PERMANENT = 0x80
_NUD_PERMANENT = 0x80
_UNSTABLE_FLAGS = 0x01 | 0x08 | 0x20 | 0x40
"""The flags of temporary (RFC 8981), duplicate, deprecated and tentative IPv6 addresses."""
_SCOPE_GLOBAL = 0
_SCOPE_LINK = 253
_SCOPE_NOWHERE = 255


@dataclass(frozen=True, slots=True)
class Link:
    """A network interface. `alias` is its free-form description (IFLA_IFALIAS)."""

    index: int
    name: str
    alias: str
    up: bool
    traffic: TrafficCounters
    mtu: int = 0
    loopback: bool = False
    qdisc: str = ""
    """The kind of the interface's root queueing discipline (tc(8))."""
    is_broadcast: bool = False
    """Whether the interface connects to a shared network such as Ethernet, and not to a tunnel or modem."""
    master: int = 0
    """The index of the bridge or bond of which the interface is a port, or 0."""
    peer_namespace: int | None = None
    """The ID of the network namespace that contains the other end of a veth pair."""
    mac: str = ""
    has_carrier: bool = True


@dataclass(frozen=True, slots=True)
class Route:
    """A route in the main table. If `gateway` is empty, it leads directly to interface `index`."""

    target: str
    gateway: str
    index: int
    protocol: int = PROTOCOL
    metric: int = 0


@dataclass(frozen=True, slots=True)
class Address:
    """An IP address of global scope on interface `index`. `prefix` is the prefix length in bits."""

    index: int
    address: str
    prefix: int
    is_permanent: bool = True
    """Whether the address has no lifetime, unlike one from a DHCP lease."""


class Rtnetlink:
    """An rtnetlink connection in the network namespace of the thread that creates it.

    All changes are idempotent. Reuse the connection, because opening one costs more than a request.

    The connection does not subscribe to notifications. They carry the sequence numbers of other programs'
    requests and could be mistaken for replies.
    """

    def __init__(self, sock: socket.socket | None = None) -> None:
        self._socket = sock or open_socket()
        self._connection: Any = None

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the socket."""
        if self._connection is not None:
            self._connection.close()
            self._connection = None
        else:
            self._socket.close()

    async def _connected(self) -> Any:
        if self._connection is None:
            self._connection = await connect(self._socket)
        return self._connection

    async def request(
        self, operation: str, kind: str, command: str, /, **values: object
    ) -> Sequence[Message]:
        """Send one request through pyroute2 and return the replies.

        Args:
            operation: A description of the request for error messages.
            kind: The name of the pyroute2 method, such as `link`, `addr`, `route` or `neigh`.
            command: The command for that method, such as `add` or `del`.

        Raises:
            NetlinkError: The kernel rejected the request.
        """
        connection = await self._connected()
        try:
            replies: Sequence[Message] = await getattr(connection, kind)(command, **values)
        except Refused as error:
            raise NetlinkError(operation, error.code, str(error.args[1])) from error
        return replies

    async def send(
        self, operation: str, kind: int, message: Message, *, flags: int = _CREATE_OR_REPLACE
    ) -> Sequence[Message]:
        """Send a request for which pyroute2 has no method, and return the replies.

        Args:
            operation: A description of the request for error messages.
            kind: The netlink message type.
            message: The pyroute2 message that describes the object.
            flags: The netlink flags. The default creates or replaces the object, and 0 reads it.
        """
        connection = await self._connected()
        try:
            return [each async for each in await connection.nlm_request(message, kind, NLM_F_REQUEST | flags)]
        except Refused as error:
            raise NetlinkError(operation, error.code, str(error.args[1])) from error

    async def dump(self, operation: str, kind: str, /, **values: object) -> AsyncIterator[Message]:
        """Yield all objects that the pyroute2 method `kind` lists, such as `link` or `route`."""
        connection = await self._connected()
        try:
            async for message in await getattr(connection, kind)("dump", **values):
                yield message
        except Refused as error:
            raise NetlinkError(operation, error.code, str(error.args[1])) from error

    async def filters(self, index: int, parent: int) -> list[Message]:
        """Return the traffic control filters of an interface that belong to the qdisc or hook `parent`."""
        connection = await self._connected()
        try:
            return [each async for each in await connection.get_filters(index=index, parent=parent)]
        except Refused as error:
            raise NetlinkError("filters", error.code, str(error.args[1])) from error

    async def find(self, name: str) -> Link | None:
        """Return the interface called `name`, or None if it does not exist."""
        try:
            (found,) = await self.request(f"get link {name}", "link", "get", ifname=name)
        except NetlinkError as error:
            if error.number == errno.ENODEV:
                return None
            raise
        return _link(found)

    async def links(self) -> list[Link]:
        """Return all interfaces."""
        return [_link(message) async for message in self.dump("links", "link")]

    async def add_link(self, name: str, kind: str, **values: object) -> bool:
        """Create an interface unless one with that name exists, and return whether it was created."""
        try:
            await self.request(f"add link {name}", "link", "add", ifname=name, kind=kind, **values)
        except NetlinkError as error:
            if error.number != errno.EEXIST:
                raise
            return False
        return True

    async def add_veth(self, name: str, *, peer: str, namespace: int, mac: str, mtu: int = 0) -> bool:
        """Create a veth pair unless it exists, and return whether it was created.

        Args:
            name: The name of the end in this namespace.
            peer: The name of the other end.
            namespace: A file descriptor of the network namespace for the other end.
            mac: The MAC address of the end in this namespace.
            mtu: The MTU of both ends in bytes, or 0 for the kernel's default.
        """
        size = {"mtu": mtu} if mtu else {}
        return await self.add_link(
            name, "veth", address=mac, peer={"ifname": peer, "net_ns_fd": namespace, **size}, **size
        )

    async def set_link(self, index: int, *, up: bool = True, mtu: int = 0) -> None:
        """Bring an interface up or down, and set its MTU in bytes unless `mtu` is 0."""
        values = {"mtu": mtu} if mtu else {}
        await self.request(
            f"set link {index}", "link", "set", index=index, state="up" if up else "down", **values
        )

    async def claim_link(self, index: int, *, alias: str = "") -> None:
        """Bring an interface up, remove it from any bridge or bond, and set its alias unless that is "".

        The interface also loses its multicast flag, so that Avahi and systemd-resolved do not use it. A pod
        could otherwise answer the node's queries for `.local` names. Neighbor discovery still works.
        """
        values = {"ifalias": alias} if alias else {}
        await self.request(
            f"set link {index}",
            "link",
            "set",
            index=index,
            flags=_UP,
            change=_UP | _MULTICAST,
            master=0,
            **values,
        )

    async def namespace_id(self, pid: int) -> int | None:
        """Return the ID of a process's network namespace, or None if the process does not exist."""
        connection = await self._connected()
        try:
            found: int | None = (await connection.get_netnsid(pid=pid))["nsid"]
        except Refused:
            return None
        return found

    async def remove_link(self, name: str) -> None:
        """Remove an interface and its veth peer, if the interface exists."""
        with ignoring(errno.ENODEV):
            await self.request(f"delete link {name}", "link", "del", ifname=name)

    async def add_address(self, index: int, address: str) -> None:
        """Add an IP address to an interface as a single host (/32 or /128)."""
        # No other host can have this address, so IPv6 duplicate address detection is skipped.
        extra = {"flags": _NODAD} if ":" in address else {}
        await self.request(
            f"add address {address}",
            "addr",
            "replace",
            index=index,
            address=address,
            prefixlen=address_bits(address),
            **extra,
        )

    async def remove_address(self, index: int, address: str) -> None:
        """Remove an IP address from an interface, if the interface has it."""
        with ignoring(errno.EADDRNOTAVAIL):
            await self.request(
                f"delete address {address}",
                "addr",
                "del",
                index=index,
                address=address,
                prefixlen=address_bits(address),
            )

    async def addresses(self, *families: int) -> list[Address]:
        """Return the stable IP addresses of global scope in the given address families.

        Temporary, duplicate, deprecated and tentative IPv6 addresses are not stable and are left out.
        By default, return the IPv4 addresses followed by the IPv6 addresses.
        """
        found = []
        for family in families or (socket.AF_INET, socket.AF_INET6):
            async for message in self.dump("addresses", "addr", family=family):
                # On a point-to-point link, IFA_LOCAL is the local address and IFA_ADDRESS is the peer's.
                address = message.get_attr("IFA_LOCAL") or message.get_attr("IFA_ADDRESS")
                unstable = family == socket.AF_INET6 and message["flags"] & _UNSTABLE_FLAGS
                if (
                    message["family"] == family
                    and message["scope"] == _SCOPE_GLOBAL
                    and address
                    and not unstable
                ):
                    is_permanent = bool(message["flags"] & _PERMANENT)
                    found.append(Address(message["index"], address, message["prefixlen"], is_permanent))
        return found

    async def permanent_neighbors(self) -> dict[tuple[int, str], str]:
        """Return the MAC address in each permanent neighbor entry, by interface index and IP address."""
        return {
            (entry["ifindex"], entry.get_attr("NDA_DST")): entry.get_attr("NDA_LLADDR")
            async for entry in self.dump("neighbors", "neigh", family=socket.AF_UNSPEC)
            if entry["state"] & _NUD_PERMANENT and entry.get_attr("NDA_LLADDR")
        }

    async def put_neighbor(self, index: int, address: str, mac: str) -> None:
        """Add or replace a permanent neighbor entry that maps an IP address to a MAC address."""
        await self.request(
            f"add neighbor {address}",
            "neigh",
            "replace",
            ifindex=index,
            dst=address,
            lladdr=mac,
            state=_NUD_PERMANENT,
        )

    async def add_route(
        self,
        target: str,
        *,
        index: int = 0,
        gateway: str = "",
        source: str = "",
        onlink: bool = False,
        metric: int = 0,
    ) -> None:
        """Add or replace a route through a gateway, an interface or both.

        Args:
            target: The destination CIDR.
            index: The index of the outgoing interface, or 0 to let the kernel choose.
            gateway: The address of the next hop, or "" for a direct route.
            source: The preferred source address, or "" to let the kernel choose.
            onlink: Whether the gateway is directly reachable even if it is outside the interface's subnets.
            metric: The priority of the route. Lower values are preferred.
        """
        options = {"oif": index, "gateway": gateway, "prefsrc": source, "priority": metric}
        values: dict[str, object] = {name: value for name, value in options.items() if value}
        if not gateway and ":" not in target:
            values["scope"] = _SCOPE_LINK
        if onlink:
            values["flags"] = _ONLINK
        await self.request(f"add route {target}", "route", "replace", **_destination(target), **values)

    async def remove_route(
        self, target: str, *, metric: int = 0, index: int = 0, protocol: int = PROTOCOL
    ) -> None:
        """Remove a route to the CIDR `target`, if it exists.

        Args:
            metric: The priority of the route, or 0 for any priority.
            index: The index of the route's interface, or 0 for any interface.
            protocol: The protocol of the route. The default selects edgekube's routes.
        """
        options = {"scope": 0 if ":" in target else _SCOPE_NOWHERE, "priority": metric, "oif": index}
        values = _destination(target) | {"proto": protocol}
        values |= {name: value for name, value in options.items() if value}
        with ignoring(errno.ESRCH):
            await self.request(f"delete route {target}", "route", "del", **values)

    async def routes(self) -> list[Route]:
        """Return edgekube's IPv4 and IPv6 routes in the main routing table."""
        return [route for route in await self.all_routes() if route.protocol == PROTOCOL]

    async def all_routes(self) -> list[Route]:
        """Return the IPv4 and IPv6 routes of all programs in the main routing table."""
        return [
            Route(
                target=f"{message.get_attr('RTA_DST') or unspecified}/{message['dst_len']}",
                gateway=message.get_attr("RTA_GATEWAY") or "",
                index=message.get_attr("RTA_OIF") or 0,
                protocol=message["proto"],
                metric=message.get_attr("RTA_PRIORITY") or 0,
            )
            for family, unspecified in ((socket.AF_INET, "0.0.0.0"), (socket.AF_INET6, "::"))
            async for message in self._routes(family)
        ]

    async def default_metrics(self, family: int) -> dict[int, int]:
        """Return the lowest metric of each interface's default routes, by interface index."""
        found = [
            (message.get_attr("RTA_PRIORITY") or 0, message.get_attr("RTA_OIF"))
            async for message in self._routes(family)
            if message["dst_len"] == 0 and message.get_attr("RTA_OIF")
        ]
        return {index: metric for metric, index in sorted(found, reverse=True)}

    async def _routes(self, family: int) -> AsyncIterator[Message]:
        async for message in self.dump("routes", "route", family=family):
            # Before Linux 4.20, the kernel does not filter dumps.
            if (
                message["family"] == family
                and message["table"] == MAIN_TABLE
                and not message["flags"] & _CLONED
            ):
                yield message


def address_bits(address: str) -> int:
    """Return the length of an IP address in bits (32 or 128)."""
    return 128 if ":" in address else 32


def _destination(target: str) -> dict[str, object]:
    address, _, length = target.partition("/")
    family = socket_family(address)
    known: dict[str, object] = {
        "family": family,
        "dst_len": int(length),
        "table": MAIN_TABLE,
        "proto": PROTOCOL,
    }
    return known | ({"dst": address} if int(length) else {})


def _link(message: Message) -> Link:
    flags = message["flags"]
    return Link(
        index=message["index"],
        name=message.get_attr("IFLA_IFNAME") or "",
        alias=message.get_attr("IFLA_IFALIAS") or "",
        up=bool(flags & _UP),
        traffic=_traffic(message.get_attr("IFLA_STATS64")),
        mtu=message.get_attr("IFLA_MTU") or 0,
        loopback=bool(flags & _LOOPBACK),
        qdisc=message.get_attr("IFLA_QDISC") or "",
        is_broadcast=bool(flags & _BROADCAST),
        master=message.get_attr("IFLA_MASTER") or 0,
        peer_namespace=message.get_attr("IFLA_LINK_NETNSID"),
        mac=message.get_attr("IFLA_ADDRESS") or "",
        has_carrier=bool(flags & _LOWER_UP),
    )


def _traffic(statistics: Message) -> TrafficCounters:
    # The counters are swapped, because the pod receives the packets that the host's end sends.
    names = [f"{end}_{unit}" for unit in ("bytes", "packets", "dropped", "errors") for end in ("tx", "rx")]
    return (
        TrafficCounters(*(statistics[name] for name in names)) if statistics else TrafficCounters(0, 0, 0, 0)
    )
