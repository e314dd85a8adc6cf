"""Sockets of rtnetlink(7): pyroute2's connection over them in any event loop, and the kernel's notifications."""

import asyncio
import logging
import socket
import struct
from collections.abc import Callable
from typing import Any

from pyroute2.iproute import AsyncIPRoute
from pyroute2.netlink import rtnl
from pyroute2.netlink.core import CoreDatagramProtocol
from pyroute2.netlink.exceptions import NetlinkError as Refused

from edgekube.network.netlink.socket_filter import Instruction, attach_filter

log = logging.getLogger(__name__)

Message = Any
"""A message of pyroute2: a mapping of header fields, with attributes by `get_attr`."""

_SOL_NETLINK = 270
_EXT_ACK = 11
_LARGEST_READ = 1 << 16
"""Bytes; the kernel puts at most 32 KiB into one."""
_LOAD_WORD = 0x20
_LOAD_HALF = 0x28
_JUMP_IF_EQUAL = 0x15
_RETURN = 0x06
_TYPE_OFFSET = 4
_FIRST_ATTRIBUTE_OFFSET = 32
_IFLA_IFNAME = 3


def open_socket(groups: int = 0) -> socket.socket:
    """Open an rtnetlink socket in the calling thread's namespace, subscribed to multicast groups (RTMGRP_…)."""
    kind = socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
    made = socket.socket(socket.AF_NETLINK, kind, socket.NETLINK_ROUTE)
    try:
        # Without it the kernel's explanations are missing from errors.
        made.setsockopt(_SOL_NETLINK, _EXT_ACK, 1)
        made.bind((0, groups))
    except OSError:
        made.close()
        raise
    return made


def _without_pod_links() -> list[Instruction]:
    """Return a filter against notifications of links named as pods' are: to decode them would slow each pod's start."""

    def loaded(layout: str, *values: int) -> int:
        # BPF reads in network byte order what netlink writes in the machine's.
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
        (_RETURN, 0, 0, _LARGEST_READ),
    ]


class RtnetlinkEvents:
    """Calls `handle` with the notifications of some multicast groups, but for pods' links; with None when some were lost."""

    def __init__(self, groups: int, handle: Callable[[Message | None], None]) -> None:
        self._handle = handle
        self._socket = open_socket(groups)
        attach_filter(self._socket, _without_pod_links())
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Begin to read; the socket is subscribed since it was made."""
        if self._task is None:
            self._task = asyncio.get_running_loop().create_task(self._read(), name="rtnetlink-events")

    def close(self) -> None:
        """Stop reading."""
        if self._task is not None:
            self._task.cancel()
        self._socket.close()

    async def _read(self) -> None:
        while True:
            # After an error pyroute2 gives up its socket, while the kernel's is as good as before.
            connection = await connect(self._socket.dup())
            try:
                while True:
                    async for message in connection.get():
                        self._handle(message)
            except (OSError, Refused) as error:
                log.debug("notifications were lost: %s", error)
                self._handle(None)
            finally:
                connection.close()


class _Connection(AsyncIPRoute):  # type: ignore[misc]  # pyroute2 has no types
    """AsyncIPRoute in any event loop: uvloop, which the server runs in, makes datagram endpoints of IP sockets only."""

    async def setup_endpoint(self) -> None:
        """Begin to read the socket."""
        if getattr(self.local, "transport", None) is None:
            self.local.protocol = CoreDatagramProtocol(None, self.enqueue, self._error_event, self.status)
            self.local.transport = _Reader(self.event_loop, self.socket, self.local.protocol)


class _Reader:
    """What pyroute2 needs of an asyncio transport."""

    def __init__(self, loop: asyncio.AbstractEventLoop, opened: socket.socket, protocol: Any) -> None:
        self._loop = loop
        self._socket = opened
        self._protocol = protocol
        loop.add_reader(opened.fileno(), self._read)

    def _read(self) -> None:
        try:
            data = self._socket.recv(_LARGEST_READ)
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
        """Nothing to flush."""


async def connect(opened: socket.socket) -> Any:
    """Return pyroute2's AsyncIPRoute over an open socket, which it closes in the end."""
    connection = _Connection(use_socket=opened)
    await connection.setup_endpoint()
    return connection
