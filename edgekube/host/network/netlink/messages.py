"""Packs and sends large numbers of netlink messages (netlink(7)).

Attributes are packed with `struct` and sent through pyroute2's socket. pyroute2's message classes take 1 ms
per rule, which is too slow for thousands of Services. This module packs a batch of 1,000 in 20 ms, where
pyroute2 needs 1.4 s. It also lets callers count rules without decoding them.
"""

import errno
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple, Self

from pyroute2.netlink.nfnetlink.nftsocket import AsyncNFTSocket

from edgekube.host.network.base import NetworkError

REQUEST = 1
ACK = 4
DUMP = 0x300
CREATE = 0x400
APPEND = 0x800

_NESTED = 0x8000
_TYPE_MASK = 0x3FFF
_ERROR = 2
_DONE = 3
_SOL_NETLINK = 270
_CAP_ACK = 10
_EXT_ACK = 11
_SO_SNDBUFFORCE = 32
_SO_RCVBUFFORCE = 33
_READ_BYTES = 1 << 16
"""The size of the read buffer. The kernel returns at most 32 KiB per read."""
_TIMEOUT_SECONDS = 30
_CAPPED = 0x100
_ACK_TLVS = 0x200
_HEADER = struct.Struct("=IHHII")
_ATTRIBUTE = struct.Struct("=HH")


class NetlinkError(NetworkError):
    """The kernel rejected a netlink message. `number` is the errno."""

    def __init__(self, operation: str, number: int, detail: str = "") -> None:
        super().__init__(f"{operation}: {os.strerror(number)}{f' ({detail})' if detail else ''}")
        self.number = number


@contextmanager
def ignoring(number: int) -> Iterator[None]:
    """Suppress a NetlinkError whose errno is `number`."""
    try:
        yield
    except NetlinkError as error:
        if error.number != number:
            raise


class Reply(NamedTuple):
    """A netlink message from the kernel, with its header fields and its body."""

    type: int
    flags: int
    sequence: int
    body: bytes


def attribute(kind: int, value: bytes) -> bytes:
    """Pack one netlink attribute and pad it to a multiple of four bytes."""
    size = len(value) + 4
    return _ATTRIBUTE.pack(size, kind) + value + bytes(-size & 3)


def nest(kind: int, *values: bytes) -> bytes:
    """Pack already encoded netlink attributes into one nested attribute."""
    return attribute(kind | _NESTED, b"".join(values))


def text(kind: int, value: str) -> bytes:
    """Pack a null-terminated string attribute."""
    return attribute(kind, value.encode() + b"\0")


def attributes(data: bytes, offset: int = 0) -> dict[int, bytes]:
    """Parse the attributes in `data` into a dictionary by attribute type.

    If a type is repeated, the last value wins. Use `attribute_list` to get all values.
    """
    return dict(attribute_list(data, offset))


def attribute_list(data: bytes, offset: int = 0) -> Iterator[tuple[int, bytes]]:
    """Yield the type and value of every netlink attribute in `data`, in order."""
    while offset + 4 <= len(data):
        size, kind = _ATTRIBUTE.unpack_from(data, offset)
        if size < 4:
            return
        yield kind & _TYPE_MASK, data[offset + 4 : offset + size]
        offset += (size + 3) & ~3


def message(kind: int, flags: int, sequence: int, body: bytes) -> bytes:
    """Prepend a netlink header to a message body.

    Args:
        kind: The netlink message type.
        flags: The NLM_F_* flags, such as REQUEST and ACK.
        sequence: The sequence number, which the kernel repeats in its reply.
    """
    return _HEADER.pack(16 + len(body), kind, flags, sequence, 0) + body


def messages(data: bytes) -> Iterator[Reply]:
    """Split the data from one socket read into netlink messages."""
    offset = 0
    while offset + 16 <= len(data):
        size, kind, flags, sequence, _port = _HEADER.unpack_from(data, offset)
        if size < 16:
            return
        yield Reply(kind, flags, sequence, data[offset + 16 : offset + size])
        offset += (size + 3) & ~3


def failure(reply: Reply) -> tuple[int, str] | None:
    """Return the errno and the kernel's explanation from a netlink error message.

    An errno of 0 is an acknowledgment. The result is None if the message is not an error message.
    """
    if reply.type != _ERROR:
        return None
    number = -struct.unpack_from("=i", reply.body)[0]
    if not reply.flags & _ACK_TLVS:
        return number, ""
    # The reply starts with the rejected request's header, followed by its body unless the reply is capped.
    request_size = 16 if reply.flags & _CAPPED else struct.unpack_from("=I", reply.body, 4)[0]
    detail = attributes(reply.body, 4 + ((request_size + 3) & ~3)).get(1, b"")
    return number, detail.rstrip(b"\0").decode(errors="replace")


class NetfilterSocket:
    """A blocking netlink socket for netfilter.

    The socket belongs to the network namespace of the thread that creates it. Use it and close it in that
    same thread.
    """

    def __init__(self, *, buffer: int = 0) -> None:
        self._sequence = 0
        self._socket = AsyncNFTSocket()
        try:
            self._socket.settimeout(_TIMEOUT_SECONDS)
            for option in (_CAP_ACK, _EXT_ACK):
                self._socket.setsockopt(_SOL_NETLINK, option, 1)
            if buffer:
                self._socket.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, buffer)
                self._socket.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, buffer)
        except BaseException:
            self._socket.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()

    def reserve(self, count: int) -> int:
        """Reserve `count` consecutive netlink sequence numbers, and return the first number."""
        first = self._sequence + 1
        self._sequence += count
        return first

    def send(self, data: bytes) -> None:
        """Send already packed netlink messages to the kernel."""
        try:
            self._socket.send(data)
        except OSError as error:
            raise NetlinkError("netlink send", error.errno or errno.EIO) from error

    def receive(self) -> Iterator[Reply]:
        """Wait for data from the kernel, and return the netlink messages from one socket read."""
        try:
            return messages(self._socket.recv(_READ_BYTES))
        except OSError as error:
            raise NetlinkError("netlink receive", error.errno or errno.ETIMEDOUT) from error

    def request(self, operation: str, kind: int, flags: int, body: bytes) -> None:
        """Send one change to the kernel and wait for its acknowledgment.

        Args:
            operation: A description of the change for error messages.
            kind: The netlink message type.
            flags: NLM_F_* flags in addition to REQUEST and ACK.

        Raises:
            NetlinkError: The kernel rejected the change.
        """
        for reply in self._exchange(operation, kind, flags=flags | ACK, body=body):
            if reply.type == _ERROR:
                return

    def dump(self, operation: str, kind: int, body: bytes) -> Iterator[bytes]:
        """Request all objects of one type and yield the body of each reply.

        Args:
            operation: A description of the request for error messages.
            kind: The netlink message type.
            body: The body of the request, which may contain a filter.
        """
        for reply in self._exchange(operation, kind, flags=DUMP, body=body):
            if reply.type == _DONE:
                return
            yield reply.body

    def get(self, operation: str, kind: int, body: bytes) -> bytes:
        """Request one object and return the body of the reply.

        Args:
            operation: A description of the request for error messages.
            kind: The netlink message type.
            body: The body of the request, which identifies the object.
        """
        return next(self._exchange(operation, kind, flags=0, body=body)).body

    def _exchange(self, operation: str, kind: int, *, flags: int, body: bytes) -> Iterator[Reply]:
        """Send a request and yield its replies. An error reply with the number 0 is an acknowledgment."""
        self.send(message(kind, flags | REQUEST, self.reserve(1), body))
        while True:
            for reply in self.receive():
                if reply.sequence == self._sequence:
                    number, detail = failure(reply) or (0, "")
                    if number:
                        raise NetlinkError(operation, number, detail)
                    yield reply
