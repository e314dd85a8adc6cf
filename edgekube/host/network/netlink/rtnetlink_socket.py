"""Opens rtnetlink(7) sockets, runs pyroute2 on them and receives the kernel's notifications.

The pyroute2 connections work in any asyncio event loop, including uvloop.
"""

import asyncio
import logging
import socket
import struct
from collections.abc import Callable
from typing import Any

from pyroute2.iproute import AsyncIPRoute
from pyroute2.netlink import rtnl
from pyroute2.netlink.core import CoreDatagramProtocol
from pyroute2.netlink.rtnl.marshal import MarshalRtnl

from edgekube.host.network.netlink.socket_filter import Instruction, attach_filter

log = logging.getLogger(__name__)

Message = Any
"""A pyroute2 message. It is a mapping of header fields, and `get_attr` returns its attributes."""

_SOL_NETLINK = 270
_LISTEN_ALL_NSID = 8
_EXT_ACK = 11
_READ_BYTES = 1 << 16
"""The size of the read buffer. The kernel returns at most 32 KiB per read."""
_LOAD_WORD = 0x20
_LOAD_HALF = 0x28
_JUMP_IF_EQUAL = 0x15
_RETURN = 0x06
_TYPE_OFFSET = 4
_SEQUENCE_OFFSET = 8
_FIRST_ATTRIBUTE_OFFSET = 32
_IFLA_IFNAME = 3


def open_socket(groups: int = 0, *, all_namespaces: bool = False) -> socket.socket:
    """Open an rtnetlink socket in the calling thread's network namespace.

    Args:
        groups: A bit mask of the RTMGRP_* multicast groups to subscribe to.
        all_namespaces: Whether to subscribe in each namespace that has an ID in this one, as a pod's does.
    """
    kind = socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
    sock = socket.socket(socket.AF_NETLINK, kind, socket.NETLINK_ROUTE)
    try:
        # Extended acknowledgments add the kernel's explanation to errors.
        sock.setsockopt(_SOL_NETLINK, _EXT_ACK, 1)
        if all_namespaces:
            sock.setsockopt(_SOL_NETLINK, _LISTEN_ALL_NSID, 1)
        sock.bind((0, groups))
    except OSError:
        sock.close()
        raise
    return sock


def _without_pod_links() -> list[Instruction]:
    """Return a BPF filter that drops notifications about pod interfaces, recognized by name.

    Decoding these notifications would slow down the start of every pod.
    """

    def loaded(layout: str, *values: int) -> int:
        # BPF loads values in network byte order, but netlink stores them in host byte order.
        return int.from_bytes(struct.pack(layout, *values))

    return [
        (_LOAD_HALF, 0, 0, _TYPE_OFFSET),
        (_JUMP_IF_EQUAL, 1, 0, loaded("=H", rtnl.RTM_NEWLINK)),
        (_JUMP_IF_EQUAL, 0, 5, loaded("=H", rtnl.RTM_DELLINK)),
        (_LOAD_WORD, 0, 0, _FIRST_ATTRIBUTE_OFFSET),
        (_JUMP_IF_EQUAL, 0, 3, loaded("=HH", 4 + len(b"ek00000000\0"), _IFLA_IFNAME)),
        (_LOAD_HALF, 0, 0, _FIRST_ATTRIBUTE_OFFSET + 4),
        (_JUMP_IF_EQUAL, 0, 1, int.from_bytes(b"ek")),
        (_RETURN, 0, 0, 0),
        (_RETURN, 0, 0, _READ_BYTES),
    ]


class RtnetlinkEvents:
    """Calls `handle` for each kernel notification in the given multicast groups.

    Notifications about pod interfaces are skipped. `handle` receives None if notifications were lost.
    """

    def __init__(self, groups: int, handle: Callable[[Message | None], None]) -> None:
        self._handle = handle
        self._socket = open_socket(groups)
        attach_filter(self._socket, _without_pod_links())
        self._marshal = MarshalRtnl()
        self._loop: asyncio.AbstractEventLoop | None = None

    def start(self) -> None:
        """Start delivering rtnetlink notifications to the callback.

        Notifications that arrived since this object was created are delivered too.
        """
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
            self._loop.add_reader(self._socket.fileno(), self._read)

    def close(self) -> None:
        """Stop delivering notifications and close the socket."""
        if self._loop is not None:
            self._loop.remove_reader(self._socket.fileno())
            self._loop = None
        self._socket.close()

    def _read(self) -> None:
        try:
            data = self._socket.recv(_READ_BYTES)
        except BlockingIOError:
            return
        except OSError as error:
            log.debug("rtnetlink notifications were lost: %s", error)
            self._handle(None)
        else:
            for message in self._marshal.parse(data):
                self._handle(None if message["header"].get("error") else message)


class _Connection(AsyncIPRoute):  # type: ignore[misc]  # pyroute2 has no types
    """An AsyncIPRoute that works in any event loop.

    The server runs in uvloop, which creates datagram endpoints only for IP sockets.
    """

    async def setup_endpoint(self) -> None:
        """Start reading from the socket."""
        if getattr(self.local, "transport", None) is None:
            self.local.protocol = CoreDatagramProtocol(None, self.enqueue, self._error_event, self.status)
            self.local.transport = _Reader(self.event_loop, self.socket, self.local.protocol)

    def enqueue(self, data: bytes, address: object) -> None:
        """Queue a received message, unless it is a reply that no request waits for.

        pyroute2 stops waiting before the acknowledgment of a `get` request arrives. It would add that message
        to the queue of notifications, which is never read.
        """
        (sequence,) = struct.unpack_from("=I", data, _SEQUENCE_OFFSET)
        if sequence in self.msg_queue.queues:
            super().enqueue(data, address)


class _Reader:
    """The minimal asyncio transport that pyroute2 needs."""

    def __init__(self, loop: asyncio.AbstractEventLoop, sock: socket.socket, protocol: Any) -> None:
        self._loop = loop
        self._socket = sock
        self._protocol = protocol
        loop.add_reader(sock.fileno(), self._read)

    def _read(self) -> None:
        try:
            data = self._socket.recv(_READ_BYTES)
        except BlockingIOError:
            return
        except OSError as error:
            self._protocol.error_received(error)
        else:
            self._protocol.datagram_received(data, None)

    def abort(self) -> None:
        """Close the socket."""
        if self._socket.fileno() >= 0:
            if not self._loop.is_closed():
                self._loop.remove_reader(self._socket.fileno())
            self._socket.close()

    def close(self) -> None:
        """Do nothing, because there is no buffered data to flush."""


async def connect(sock: socket.socket) -> Any:
    """Wrap an open socket in a pyroute2 AsyncIPRoute. Closing the result closes the socket."""
    connection = _Connection(use_socket=sock)
    await connection.setup_endpoint()
    return connection
