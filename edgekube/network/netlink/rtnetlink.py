"""
Interfaces, addresses, routes and neighbours of a network namespace (rtnetlink(7)), by pyroute2.

Only what runs on a node or a server imports this module: pyroute2 costs 7 MiB.
"""

import errno
import socket
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any, Self

from pyroute2.netlink import NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST
from pyroute2.netlink.exceptions import NetlinkError as Refused

from edgekube.lib.net.hosts import socket_family
from edgekube.network.base import TrafficCounters
from edgekube.network.netlink.messages import NetlinkError
from edgekube.network.netlink.rtnetlink_socket import Message, connect, open_socket

PROTOCOL = 69
"""Marks the routes that are ours (rtm_protocol; unassigned in /etc/iproute2/rt_protos)."""
MAIN_TABLE = 254

_UP = 1
_LOOPBACK = 8
_ONLINK = 4
"""The gateway is behind the interface, whatever its addresses say (RTNH_F_ONLINK)."""
_CLONED = 0x200
_NODAD = 0x02
_FLEETING = 0x01 | 0x08 | 0x20 | 0x40
"""IFA_F_NODAD; and temporary (RFC 8981), not unique, deprecated or not yet checked addresses."""
_SCOPE_GLOBAL = 0
_SCOPE_LINK = 253
_SCOPE_NOWHERE = 255


@dataclass(frozen=True, slots=True)
class Link:
    """An interface: `alias` is the note attached to it."""

    index: int
    name: str
    alias: str
    up: bool
    traffic: TrafficCounters
    mtu: int = 0
    loopback: bool = False
    qdisc: str = ""
    """The kind of its root queueing discipline (tc(8))."""


@dataclass(frozen=True, slots=True)
class Route:
    """A route of ours: by `gateway`, or ("") directly out of the interface `index`."""

    target: str
    gateway: str
    index: int


@dataclass(frozen=True, slots=True)
class Address:
    """An address of global scope on the interface `index`; `prefix` in bits."""

    index: int
    address: str
    prefix: int


class Rtnetlink:
    """
    A connection to the namespace of the thread that makes it; all changes may be repeated.

    Keep it: opening one costs more than a request. It is not subscribed to notifications, for their
    sequence numbers are those of other programs' requests, and may be taken for answers.
    """

    def __init__(self, opened: socket.socket | None = None) -> None:
        self._socket = opened or open_socket()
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

    async def request(self, what: str, kind: str, command: str, /, **values: object) -> Sequence[Message]:
        """Send one request (pyroute2's `link`, `addr`, `route`, `neigh`, …); NetlinkError names `what` failed."""
        connection = await self._connected()
        try:
            answer: Sequence[Message] = await getattr(connection, kind)(command, **values)
        except Refused as error:
            raise NetlinkError(what, error.code, str(error.args[1])) from error
        return answer

    async def send(self, what: str, kind: int, message: Message) -> None:
        """Create or replace what a message describes, of a kind that pyroute2 has no method for."""
        connection = await self._connected()
        try:
            async for _ in await connection.nlm_request(
                message, kind, NLM_F_REQUEST | NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE
            ):
                pass
        except Refused as error:
            raise NetlinkError(what, error.code, str(error.args[1])) from error

    async def dump(self, what: str, kind: str, /, **values: object) -> AsyncIterator[Message]:
        """Yield all objects of a kind."""
        connection = await self._connected()
        try:
            async for message in await getattr(connection, kind)("dump", **values):
                yield message
        except Refused as error:
            raise NetlinkError(what, error.code, str(error.args[1])) from error

    async def find(self, name: str) -> Link | None:
        """Return the interface of that name."""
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
        """Make an interface; one of that name is kept. Tell whether it was made."""
        try:
            await self.request(f"add link {name}", "link", "add", ifname=name, kind=kind, **values)
        except NetlinkError as error:
            if error.number != errno.EEXIST:
                raise
            return False
        return True

    async def add_veth(self, name: str, *, peer: str, namespace: int, mtu: int = 0) -> bool:
        """Make a veth pair with the end called `peer` in the namespace of that file descriptor; as `add_link`."""
        size = {"mtu": mtu} if mtu else {}
        return await self.add_link(
            name, "veth", peer={"ifname": peer, "net_ns_fd": namespace, **size}, **size
        )

    async def set_link(self, index: int, *, up: bool = True, alias: str = "", mtu: int = 0) -> None:
        """Switch an interface on or off; note `alias` on it; set its MTU (0: keep it)."""
        values: dict[str, object] = {"ifalias": alias[:255]} if alias else {}
        if mtu:
            values["mtu"] = mtu
        await self.request(
            f"set link {index}", "link", "set", index=index, state="up" if up else "down", **values
        )

    async def remove_link(self, name: str) -> None:
        """Remove an interface (and its peer); no error when there is none."""
        with ignoring(errno.ENODEV):
            await self.request(f"delete link {name}", "link", "del", ifname=name)

    async def add_address(self, index: int, address: str) -> None:
        """Add `address` to the interface, without a prefix around it (/32, /128)."""
        # Nobody else can have it, so IPv6 need not look for duplicates first.
        more = {"flags": _NODAD} if ":" in address else {}
        await self.request(
            f"add address {address}",
            "addr",
            "replace",
            index=index,
            address=address,
            prefixlen=size_of(address),
            **more,
        )

    async def remove_address(self, index: int, address: str) -> None:
        """Remove that address from the interface; no error when it is not there."""
        with ignoring(errno.EADDRNOTAVAIL):
            await self.request(
                f"delete address {address}",
                "addr",
                "del",
                index=index,
                address=address,
                prefixlen=size_of(address),
            )

    async def addresses(self, *families: int) -> list[Address]:
        """Return the lasting addresses of global scope; without `families` IPv4's, then IPv6's."""
        found = []
        for family in families or (socket.AF_INET, socket.AF_INET6):
            async for message in self.dump("addresses", "addr", family=family):
                # IFA_LOCAL is our end, IFA_ADDRESS the peer's on a point-to-point link.
                address = message.get_attr("IFA_LOCAL") or message.get_attr("IFA_ADDRESS")
                fleeting = family == socket.AF_INET6 and message["flags"] & _FLEETING
                if (
                    message["family"] == family
                    and message["scope"] == _SCOPE_GLOBAL
                    and address
                    and not fleeting
                ):
                    found.append(Address(message["index"], address, message["prefixlen"]))
        return found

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
        """
        Route `target` (CIDR) by `gateway`, out of the interface, or both; replaces an existing route.

        `onlink`: the gateway is reached through the interface though no prefix of it says so.
        """
        given = {"oif": index, "gateway": gateway, "prefsrc": source, "priority": metric}
        values: dict[str, object] = {name: value for name, value in given.items() if value}
        if not gateway and ":" not in target:
            values["scope"] = _SCOPE_LINK
        if onlink:
            values["flags"] = _ONLINK
        await self.request(f"add route {target}", "route", "replace", **_destination(target), **values)

    async def remove_route(self, target: str, *, metric: int = 0) -> None:
        """Remove our route to `target`; no error when there is none."""
        scope = {} if ":" in target else {"scope": _SCOPE_NOWHERE}
        scope |= {"priority": metric} if metric else {}
        with ignoring(errno.ESRCH):
            await self.request(f"delete route {target}", "route", "del", **_destination(target), **scope)

    async def routes(self) -> list[Route]:
        """Return our own routes of the main table, of both families."""
        found = []
        for family in (socket.AF_INET, socket.AF_INET6):
            async for message in self._routes(family):
                if message["proto"] == PROTOCOL:
                    target = message.get_attr("RTA_DST") or ("::" if family == socket.AF_INET6 else "0.0.0.0")
                    gateway = message.get_attr("RTA_GATEWAY") or ""
                    found.append(
                        Route(f"{target}/{message['dst_len']}", gateway, message.get_attr("RTA_OIF") or 0)
                    )
        return found

    async def default_interfaces(self) -> Sequence[int]:
        """Return the interfaces that IPv4 default routes leave by, the one in use (lowest metric) first."""
        found = [
            (message.get_attr("RTA_PRIORITY") or 0, message.get_attr("RTA_OIF"))
            async for message in self._routes(socket.AF_INET)
            if message["dst_len"] == 0 and message.get_attr("RTA_OIF")
        ]
        return list(dict.fromkeys(index for _metric, index in sorted(found, key=lambda item: item[0])))

    async def _routes(self, family: int) -> AsyncIterator[Message]:
        async for message in self.dump("routes", "route", family=family):
            # Before Linux 4.20 dumps are not filtered by the kernel.
            if (
                message["family"] == family
                and message["table"] == MAIN_TABLE
                and not message["flags"] & _CLONED
            ):
                yield message


def size_of(address: str) -> int:
    """Return how many bits an address has."""
    return 128 if ":" in address else 32


@contextmanager
def ignoring(number: int) -> Iterator[None]:
    """Suppress a NetlinkError of one errno."""
    try:
        yield
    except NetlinkError as error:
        if error.number != number:
            raise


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
    )


def _traffic(statistics: Message) -> TrafficCounters:
    # What the host's end sends is what the pod receives.
    names: Iterable[str] = ("tx_bytes", "rx_bytes", "tx_packets", "rx_packets")
    return (
        TrafficCounters(*(statistics[name] for name in names)) if statistics else TrafficCounters(0, 0, 0, 0)
    )
