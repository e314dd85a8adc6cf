"""Carries ordered calls and notifications between the servers of a cluster over mutual TLS.

Each frame is a 4-byte length followed by the msgpack array `[id, method, body, error]`. A call has an ID and
a method. Its response has the same ID and no method. A notification has a method and the ID 0.
"""

import asyncio
import itertools
import logging
import ssl
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, TypeVar

import msgspec

from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.lib.aio import abort, race
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.tasks import TaskGroup, time_limit

log = logging.getLogger(__name__)

T = TypeVar("T")
MAX_BYTES = 128 << 20
"""The maximum size of one frame, and of all buffered data that the peer has not read yet."""
CONNECT_TIMEOUT_SECONDS = 3.0
PeerHandler = Callable[["PeerConnection", Any], Awaitable[object]]
PeerMethods = Mapping[str, tuple[Any, PeerHandler]]
"""The argument type and the handler of each method, by name.

The caller receives a handler's errors as StoreUnavailable.
"""


class _Frame(msgspec.Struct, array_like=True):
    id: int
    method: str
    body: bytes
    error: str = ""


class PeerConnection:
    """One end of a connection between two servers. It works only while `run` is running."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._ids = itertools.count(1)
        self._calls: dict[int, asyncio.Future[_Frame]] = {}

    @classmethod
    async def open(cls, endpoint: tuple[str, int], context: ssl.SSLContext) -> "PeerConnection":
        """Connect to another server. Raise StoreUnavailable if the connection cannot be opened."""
        try:
            async with time_limit(CONNECT_TIMEOUT_SECONDS):
                return cls(*await asyncio.open_connection(*endpoint, ssl=context))
        except OSError as error:
            raise StoreUnavailable(
                f"cannot connect to server {endpoint[0]} port {endpoint[1]}: {str(error) or 'timed out'}"
            ) from error

    @property
    def address(self) -> str:
        """The IP address of the other server, or "" if the connection is closed."""
        return str((self._writer.get_extra_info("peername") or ("",))[0])

    @property
    def is_open(self) -> bool:
        """Whether the connection to the other server is open for sending."""
        return not self._writer.is_closing()

    def notify(self, method: str, argument: object) -> None:
        """Send the other server a notification, which is a call without a response.

        That server handles the notification before anything that is sent later.
        """
        self._send(_Frame(0, method, msgspec.msgpack.encode(argument)))

    async def call(self, method: str, argument: object, *, returns: type[T]) -> T:
        """Call a method on the peer and return its result. The caller must apply its own timeout.

        Args:
            argument: A value that msgpack can encode.
            returns: The type as which the result is decoded.

        Raises:
            StoreUnavailable: The connection is closed, or the handler failed.
        """
        if not self.is_open:
            raise StoreUnavailable("the connection to the other server is closed")
        call_id = next(self._ids)
        response = self._calls[call_id] = asyncio.get_running_loop().create_future()
        try:
            self._send(_Frame(call_id, method, msgspec.msgpack.encode(argument)))
            frame = await response
        finally:
            del self._calls[call_id]
        if frame.error:
            raise StoreUnavailable(frame.error)
        return msgspec.msgpack.decode(frame.body, type=returns)

    async def run(self, methods: PeerMethods) -> None:
        """Handle the other server's calls and responses until the connection ends.

        Calls that are still running at that point are allowed to finish.
        """
        async with TaskGroup() as group:
            try:
                while frame := await self._receive():
                    if not frame.method:
                        self._complete_call(frame)
                    elif frame.id:
                        group.create_task(self._respond(frame, methods), name=f"peer-{frame.method}")
                    else:
                        await self._handle(frame, methods)
            finally:
                self.close()

    def close(self) -> None:
        """Close the connection to the other server, and fail all pending remote calls."""
        abort(self._writer.transport)
        for call_id in self._calls:
            self._complete_call(_Frame(call_id, "", b"", "the connection to the other server was lost"))

    async def _receive(self) -> _Frame | None:
        with suppress(OSError, EOFError, msgspec.DecodeError):
            size = int.from_bytes(await self._reader.readexactly(4))
            if size <= MAX_BYTES:
                return msgspec.msgpack.decode(await self._reader.readexactly(size), type=_Frame)
        return None

    async def _handle(self, frame: _Frame, methods: PeerMethods) -> object:
        if frame.method not in methods:
            raise StoreUnavailable(
                f"the other server has no method {frame.method!r}: its version differs. Run the same "
                "edgekube version on all servers"
            )
        argument_type, handler = methods[frame.method]
        return await handler(self, msgspec.msgpack.decode(frame.body, type=argument_type))

    async def _respond(self, frame: _Frame, methods: PeerMethods) -> None:
        try:
            self._send(_Frame(frame.id, "", msgspec.msgpack.encode(await self._handle(frame, methods))))
        except Exception as error:
            if not isinstance(error, EdgekubeError | OSError):
                log.exception("call %s from another server failed", frame.method)
            self._send(_Frame(frame.id, "", b"", str(error) or type(error).__name__))

    def _complete_call(self, frame: _Frame) -> None:
        response = self._calls.get(frame.id)
        if response is not None and not response.done():
            response.set_result(frame)

    def _send(self, frame: _Frame) -> None:
        if self.is_open:
            data = msgspec.msgpack.encode(frame)
            self._writer.write(len(data).to_bytes(4) + data)
            if self._writer.transport.get_write_buffer_size() > MAX_BYTES:
                self.close()


async def call_peer(
    endpoint: tuple[str, int],
    context: ssl.SSLContext,
    *,
    method: str,
    argument: object,
    returns: type[T],
    seconds: float,
) -> T:
    """Open a connection to another server, make one call and return its result.

    Args:
        endpoint: The server's host and port.
        argument: A value that msgpack can encode.
        returns: The type as which the result is decoded.
        seconds: The timeout for connecting and calling together.

    Raises:
        StoreUnavailable: The call failed or timed out.
    """

    async def receive() -> T:
        await connection.run({})
        raise StoreUnavailable(f"server {endpoint[0]} closed the connection")

    try:
        async with time_limit(seconds):
            connection = await PeerConnection.open(endpoint, context)
            return await race(connection.call(method, argument, returns=returns), receive())
    except TimeoutError as error:
        raise StoreUnavailable(f"server {endpoint[0]} did not answer within {seconds:g} s") from error
