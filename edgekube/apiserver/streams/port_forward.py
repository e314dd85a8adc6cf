"""Implements port forwarding to pods.

A client can use SPDY, SPDY inside a WebSocket (kubectl) or WebSocket channels (the Python client). Each
forwarded connection uses one stream to the node.
"""

import asyncio
import logging
import struct
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import NoReturn

from aiohttp import WSMsgType, web

from edgekube.api.errors import BadRequest, StatusError
from edgekube.apiserver.streams import spdy
from edgekube.apiserver.streams.node_data import STREAM_BYTES, receive_data
from edgekube.apiserver.streams.spdy_transport import CHUNK_BYTES, SpdyTransport, handle_events
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.integers import MAX_PORT, parse_unsigned
from edgekube.lib.problems import EXPECTED
from edgekube.lib.tasks import TaskGroup
from edgekube.protocol.base import STDIN, Stream, StreamClosed

log = logging.getLogger(__name__)

PROTOCOLS = ("SPDY/3.1+portforward.k8s.io",)
"""The WebSocket subprotocols that tunnel SPDY (KEP-4006)."""
SPDY_PROTOCOLS = ("portforward.k8s.io",)
MAX_QUEUED_CHUNKS = 32
"""The maximum number of chunks that one connection may queue for the node.

When the queue is full, the whole tunnel waits.
"""
MAX_UNPAIRED = 1024
"""The maximum number of SPDY streams that wait for the other stream of their pair."""
MAX_CHANNEL_PORTS = 128
"""The maximum number of ports on one WebSocket. Each port uses two of the 256 channels."""
Connect = Callable[[int], Awaitable[Stream]]
"""A function that opens a stream to a port of the pod. It raises EdgekubeError on failure."""
Charge = Callable[[int], None]
"""A function that adds bytes to the memory that the tunnel holds. A negative size releases them."""


class _Input(asyncio.Queue[bytes]):
    """The queued input of one forwarded connection. It also charges the node's stream until `discard`."""

    def __init__(self, charge: Charge) -> None:
        super().__init__(MAX_QUEUED_CHUNKS)
        self._charge = charge
        self._is_open = True
        charge(STREAM_BYTES)

    def put_nowait(self, item: bytes) -> None:
        if self._is_open:
            super().put_nowait(item)
            self._charge(len(item))

    def get_nowait(self) -> bytes:
        item = super().get_nowait()
        self._charge(-len(item))
        return item

    async def put_chunks(self, data: bytes | memoryview) -> None:
        """Add data in chunks of limited size, so that the length of the queue also limits its bytes."""
        for offset in range(0, len(data), CHUNK_BYTES):
            await self.put(bytes(data[offset : offset + CHUNK_BYTES]))

    def discard(self) -> None:
        """Drop all present and future input. A full queue would block the tunnel's other connections."""
        self._is_open = False
        while not self.empty():
            self.get_nowait()
        self._charge(-STREAM_BYTES)


@dataclass(slots=True)
class _Pair:
    """The SPDY error stream and data stream of one forwarded connection.

    Both streams have the same requestID header.
    """

    incoming: _Input
    error: int = 0
    data: int = 0
    port: str = ""


def parse_port(text: str) -> int:
    """Return the port that a client wants to forward to. Raise BadRequest if it is invalid."""
    if port := parse_unsigned(text, MAX_PORT):
        return port
    raise BadRequest(f'ports: Invalid value: "{text}": must be between 1 and {MAX_PORT}')


async def forward_spdy(transport: SpdyTransport, connect: Connect, *, charge: Charge) -> None:
    """Forward ports over SPDY/3.1 until the client disconnects."""
    try:
        async with TaskGroup() as group:
            # The tunnel ends when the client disconnects, which cancels all open connections.
            await _Tunnel(transport, connect, group, charge=charge).run()
    except* (_ClientDisconnected, ConnectionResetError):
        pass
    except* spdy.SpdyError as errors:
        log.warning(
            "closing a port-forward after a SPDY protocol error: %s", errors.exceptions[0], extra=EXPECTED
        )
    await transport.close()


class _ClientDisconnected(EdgekubeError):
    """Raised to cancel the task group when the client disconnects."""


class _Tunnel:
    def __init__(
        self, transport: SpdyTransport, connect: Connect, group: TaskGroup, *, charge: Charge
    ) -> None:
        self._charge = charge
        self._transport = transport
        self._connect = connect
        self._group = group
        self._spdy = spdy.SpdyConnection()
        self._pairs: dict[str, _Pair] = {}
        self._streams: dict[int, _Pair] = {}

    async def run(self) -> None:
        await handle_events(self._transport, self._spdy, self._handle_event)
        _raise_disconnected()

    async def _handle_event(self, event: spdy.Event) -> None:
        if isinstance(event, spdy.StreamOpened):
            await self._accept_stream(event)
        elif isinstance(event, spdy.DataReceived):
            pair = self._streams.get(event.stream)
            if pair is not None and event.stream == pair.data:
                await pair.incoming.put_chunks(event.data)
                if event.fin:
                    await pair.incoming.put(b"")
        elif isinstance(event, spdy.StreamReset):
            pair = self._streams.pop(event.stream, None)
            if pair is not None and event.stream == pair.data:
                await pair.incoming.put(b"")
        elif isinstance(event, spdy.PingReply):
            await self._transport.send(event.data)

    async def _accept_stream(self, event: spdy.StreamOpened) -> None:
        request = event.headers.get("requestid", "")
        kind = event.headers.get("streamtype")
        if request not in self._pairs:
            self._pairs[request] = _Pair(_Input(self._charge))
        pair = self._pairs[request]
        if len(self._pairs) > MAX_UNPAIRED or {"error": pair.error, "data": pair.data}.get(kind or "", 1):
            raise spdy.SpdyError("each forwarded connection needs one error stream and one data stream")
        self._streams[event.stream] = pair
        await self._transport.send(self._spdy.reply(event.stream))
        if kind == "error":
            pair.error = event.stream
        elif kind == "data":
            pair.data = event.stream
            pair.port = event.headers.get("port", "")[:100]
        if pair.error and pair.data:
            del self._pairs[request]
            self._group.create_task(self._serve(pair), name="forward")

    async def _serve(self, pair: _Pair) -> None:
        problem = ""
        try:
            stream = await self._connect(parse_port(pair.port))
        except EdgekubeError as error:
            problem = str(error)
        else:
            problem = await self._copy(pair, stream)
        if problem:
            text = f"an error occurred forwarding to port {pair.port}: {problem}"
            await self._transport.send(spdy.data(pair.error, text.encode()))
        await self._transport.send(spdy.data(pair.error, b"", fin=True))
        await self._transport.send(spdy.data(pair.data, b"", fin=True))
        self._streams.pop(pair.data, None)
        self._streams.pop(pair.error, None)
        pair.incoming.discard()

    async def _copy(self, pair: _Pair, stream: Stream) -> str:
        feeding = asyncio.create_task(_feed(pair.incoming, stream), name="forward-in")
        try:
            while (data := await receive_data(stream)) is not None:
                if data:
                    await self._transport.send(spdy.data(pair.data, data))
        except StreamClosed as error:
            return error.reason
        except StatusError as error:
            return error.message
        finally:
            await cancel_and_wait(feeding)
            await stream.close()
        return ""


async def _feed(incoming: _Input, stream: Stream) -> None:
    try:
        while data := await incoming.get():
            await stream.send(STDIN, data)
        await stream.send(STDIN, b"")
    except StreamClosed:
        return


async def forward_channels(
    socket: web.WebSocketResponse, ports: list[int], connect: Connect, *, charge: Charge
) -> None:
    """Forward ports over v4 WebSocket channels until the client disconnects.

    Each port has a data channel followed by an error channel. The first message on each channel is the port
    number in little-endian order.

    Args:
        socket: The client's WebSocket.
        ports: The ports to forward, in channel order.
        connect: Opens a stream to a port of the pod.
    """
    queues = {index: _Input(charge) for index in range(len(ports))}
    try:
        async with TaskGroup() as group:
            for index, port in enumerate(ports):
                for channel in (2 * index, 2 * index + 1):
                    await socket.send_bytes(bytes((channel,)) + struct.pack("<H", port))
            for index, port in enumerate(ports):
                group.create_task(_channel(socket, index, queues, partial(connect, port)), name="forward")
            await _dispatch(socket, queues)
    except* (_ClientDisconnected, ConnectionResetError, EdgekubeError):
        pass
    await socket.close()


async def _dispatch(socket: web.WebSocketResponse, queues: dict[int, _Input]) -> None:
    async for message in socket:
        if message.type is WSMsgType.BINARY and len(message.data) > 1 and message.data[0] // 2 in queues:
            index = message.data[0] // 2
            await queues[index].put_chunks(memoryview(message.data)[1:])
    _raise_disconnected()


def _raise_disconnected() -> NoReturn:
    raise _ClientDisconnected


async def _channel(
    socket: web.WebSocketResponse,
    index: int,
    queues: dict[int, _Input],
    connect: Callable[[], Awaitable[Stream]],
) -> None:
    """Forward one pod port over a WebSocket.

    When forwarding ends, close the WebSocket unless it still carries other ports.
    """
    try:
        await _copy_channel(socket, index, queues[index], await connect())
    except EdgekubeError as error:
        await socket.send_bytes(bytes((2 * index + 1,)) + str(error).encode())
    queues.pop(index).discard()
    if not queues:
        await socket.close()


async def _copy_channel(socket: web.WebSocketResponse, index: int, incoming: _Input, stream: Stream) -> None:
    feeding = asyncio.create_task(_feed(incoming, stream), name="forward-in")
    try:
        while (data := await receive_data(stream)) is not None:
            if data:
                await socket.send_bytes(bytes((2 * index,)) + data)
    except StreamClosed as error:
        await socket.send_bytes(bytes((2 * index + 1,)) + error.reason.encode())
    except StatusError as error:
        await socket.send_bytes(bytes((2 * index + 1,)) + error.message.encode())
    finally:
        await cancel_and_wait(feeding)
        await stream.close()
