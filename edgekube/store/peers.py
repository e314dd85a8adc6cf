"""
Connections between the servers of a cluster: calls and notifications, in order, over mutual TLS.

A frame is four bytes of length and a msgpack array `[id, method, body, error]`. A call has an id and a method, its
answer the same id and no method, a notification no id.
"""

import asyncio
import itertools
import logging
import ssl
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from typing import Any, TypeVar

import msgspec

from edgekube.lib.aio import abort, race
from edgekube.lib.errors import EdgekubeError
from edgekube.store.base import StoreUnavailable

log = logging.getLogger(__name__)

T = TypeVar("T")
MAX_BYTES = 128 << 20
"""Of one frame, and of all that the other side has not read."""
CONNECT_SECONDS = 3.0
PeerHandler = Callable[["PeerConnection", Any], Awaitable[object]]
PeerMethods = Mapping[str, tuple[Any, PeerHandler]]
"""By name: the type of the argument, and what answers. The caller gets its errors as StoreUnavailable."""


class _Frame(msgspec.Struct, array_like=True):
    id: int
    method: str
    body: bytes
    error: str = ""


class PeerConnection:
    """One end of a connection; it works while `run` runs."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer
        self._ids = itertools.count(1)
        self._calls: dict[int, asyncio.Future[_Frame]] = {}

    @classmethod
    async def open(cls, endpoint: tuple[str, int], context: ssl.SSLContext) -> "PeerConnection":
        """Connect; raises StoreUnavailable."""
        try:
            async with asyncio.timeout(CONNECT_SECONDS):
                return cls(*await asyncio.open_connection(*endpoint, ssl=context))
        except OSError as error:
            raise StoreUnavailable(
                f"server {endpoint[0]} port {endpoint[1]}: {str(error) or 'timed out'}"
            ) from error

    @property
    def is_open(self) -> bool:
        """Whether anything can be sent."""
        return not self._writer.is_closing()

    def notify(self, method: str, argument: object) -> None:
        """Send a notification; it is handled before anything that is sent later."""
        self._send(_Frame(0, method, msgspec.msgpack.encode(argument)))

    async def call(self, method: str, argument: object, *, returns: type[T]) -> T:
        """Return the answer; raises StoreUnavailable. The caller sets the time limit."""
        if not self.is_open:
            raise StoreUnavailable("the connection to the other server is closed")
        number = next(self._ids)
        answer = self._calls[number] = asyncio.get_running_loop().create_future()
        try:
            self._send(_Frame(number, method, msgspec.msgpack.encode(argument)))
            frame = await answer
        finally:
            del self._calls[number]
        if frame.error:
            raise StoreUnavailable(frame.error)
        return msgspec.msgpack.decode(frame.body, type=returns)

    async def run(self, methods: PeerMethods) -> None:
        """Serve the other side until the connection ends; calls that have begun are finished."""
        async with asyncio.TaskGroup() as group:
            try:
                while frame := await self._receive():
                    if not frame.method:
                        self._settle(frame)
                    elif frame.id:
                        group.create_task(self._answer(frame, methods), name=f"peer-{frame.method}")
                    else:
                        await self._handle(frame, methods)
            finally:
                self.close()

    def close(self) -> None:
        """End the connection and the calls that wait."""
        abort(self._writer.transport)
        for number in self._calls:
            self._settle(_Frame(number, "", b"", "the connection to the other server was lost"))

    async def _receive(self) -> _Frame | None:
        with suppress(OSError, EOFError, msgspec.DecodeError):
            size = int.from_bytes(await self._reader.readexactly(4))
            if size <= MAX_BYTES:
                return msgspec.msgpack.decode(await self._reader.readexactly(size), type=_Frame)
        return None

    async def _handle(self, frame: _Frame, methods: PeerMethods) -> object:
        if frame.method not in methods:
            raise StoreUnavailable(f"the other server has no method {frame.method!r}: its version differs")
        shape, handler = methods[frame.method]
        return await handler(self, msgspec.msgpack.decode(frame.body, type=shape))

    async def _answer(self, frame: _Frame, methods: PeerMethods) -> None:
        try:
            self._send(_Frame(frame.id, "", msgspec.msgpack.encode(await self._handle(frame, methods))))
        except Exception as error:
            if not isinstance(error, EdgekubeError | OSError):
                log.exception("call %s of another server", frame.method)
            self._send(_Frame(frame.id, "", b"", str(error) or type(error).__name__))

    def _settle(self, frame: _Frame) -> None:
        answer = self._calls.get(frame.id)
        if answer is not None and not answer.done():
            answer.set_result(frame)

    def _send(self, frame: _Frame) -> None:
        if self.is_open:
            data = msgspec.msgpack.encode(frame)
            self._writer.write(len(data).to_bytes(4) + data)
            if self._writer.transport.get_write_buffer_size() > MAX_BYTES:
                self.close()


async def ask_peer(
    endpoint: tuple[str, int],
    context: ssl.SSLContext,
    *,
    method: str,
    argument: object,
    returns: type[T],
    seconds: float,
) -> T:
    """Make one call on a connection of its own; raises StoreUnavailable, after `seconds` at the latest."""

    async def receive() -> T:
        await connection.run({})
        raise StoreUnavailable(f"server {endpoint[0]} closed the connection")

    try:
        async with asyncio.timeout(seconds):
            connection = await PeerConnection.open(endpoint, context)
            return await race(connection.call(method, argument, returns=returns), receive())
    except TimeoutError as error:
        raise StoreUnavailable(f"server {endpoint[0]} did not answer within {seconds:g} s") from error
