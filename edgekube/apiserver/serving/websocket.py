"""Sends watches and logs over WebSocket, for browsers that cannot read endless HTTP responses.

Each watch event is one message, which is text for JSON and binary for protobuf. Each chunk of a log is one
binary message, or a base64 text message if the client requests that. The protocol follows wsstream in
apimachinery.
"""

import asyncio
import base64
import contextlib
import struct
from collections.abc import AsyncIterator, Callable, Sequence
from functools import partial
from typing import Any, Protocol

from aiohttp import WSMsgType, web

from edgekube.api.errors import BadRequest
from edgekube.apiserver.authn.authenticator import TOKEN_SUBPROTOCOL
from edgekube.apiserver.base.request import Events
from edgekube.apiserver.serving.responses import DRAIN_TIMEOUT_SECONDS, WRITE_BYTES, held_bytes
from edgekube.apiserver.serving.upgrade import requested_protocol
from edgekube.lib.aio import abort, cancel_and_wait
from edgekube.lib.net.metered_server import limit_after_upgrade, release_messages, renew_allowance
from edgekube.lib.tasks import time_limit

BINARY = "binary.k8s.io"
BASE64 = "base64.binary.k8s.io"
LOG_PROTOCOLS = (BINARY, BASE64)
MESSAGE_LIMIT = 4096
"""The maximum size in bytes of a message from the client, which is not expected to send any."""
UNREAD_BYTES = 2 * MESSAGE_LIMIT
"""The input that such a client may send ahead. Parsed empty frames take about 20 times their size."""
LENGTH_BYTES = 4
"""The size of the length prefix of a protobuf event (length-delimited frames in apimachinery)."""
FRAGMENT_BYTES = 60 * 1024
"""The size of a fragment of a large message. It fits into the 16-bit length field of a frame."""
FINAL_FRAGMENT = 0x80
TWO_BYTE_LENGTH = 126
"""The length code that announces a 16-bit length. A shorter payload has its length in place of the code."""
MIN_HEADER_BYTES = 6
"""The size of the smallest header of a client's frame."""
BYTES_PER_HEADER_BYTE = 63
"""A longer or fragmented message is assumed to have one more byte of headers for this many bytes."""


class _CountedWebSocket(web.WebSocketResponse):
    """Counts each message from its first byte until the next one replaces it in the reader's variables."""

    def __init__(self, request: web.BaseRequest, **options: Any) -> None:
        super().__init__(**options)
        self._release = partial(release_messages, request)
        self._last_bytes = 0
        self._release(0)

    async def __anext__(self) -> Any:
        message = await super().__anext__()
        self._release(self._last_bytes)
        size = len(message.data) if isinstance(message.data, bytes) else 0
        self._last_bytes = size + MIN_HEADER_BYTES + size // BYTES_PER_HEADER_BYTE
        return message


def is_websocket(request: web.BaseRequest) -> bool:
    """Return True if a request is a WebSocket upgrade."""
    return requested_protocol(request).lower() == "websocket"


def offered_protocols(request: web.BaseRequest) -> Sequence[str]:
    """Return the WebSocket subprotocols that a client offers.

    The subprotocol that carries the client's bearer token is omitted.
    """
    names = request.headers.get("Sec-WebSocket-Protocol", "").split(",")
    return [text for name in names if (text := name.strip()) and not text.startswith(TOKEN_SUBPROTOCOL)]


async def accept_websocket(
    request: web.BaseRequest, protocols: Sequence[str], *, limit: int | None = None
) -> web.WebSocketResponse:
    """Upgrade a connection to a WebSocket.

    Compression is disabled, because one megabyte of compressed data can expand to a gigabyte.

    Args:
        protocols: The subprotocols that the server supports.
        limit: The maximum size of a message from the client, in bytes. None means that the client is not
            expected to send messages. The caller must then run `wait_until_closed`.

    Raises:
        web.HTTPBadRequest: The handshake is malformed.
    """
    _check_handshake(request)
    if limit is None:
        limit_after_upgrade(request, UNREAD_BYTES)
    # Text messages stay bytes, because one emoji would make a decoded message four times as large.
    socket = _CountedWebSocket(
        request,
        decode_text=False,
        protocols=protocols,
        max_msg_size=limit or MESSAGE_LIMIT,
        compress=False,
        autoping=limit is not None,
    )
    await socket.prepare(request)
    return socket


def _check_handshake(request: web.BaseRequest) -> None:
    """Reject the handshakes for which aiohttp would log a traceback or the client's bearer token."""
    for name in ("Sec-WebSocket-Key", "Sec-WebSocket-Version"):
        if not request.headers.get(name, "").isascii():
            raise web.HTTPBadRequest(text=f"{name} must contain only ASCII characters")
    if TOKEN_SUBPROTOCOL in request.headers.get("Sec-WebSocket-Protocol", "") and not offered_protocols(
        request
    ):
        raise web.HTTPBadRequest(
            text="Sec-WebSocket-Protocol must name a subprotocol besides the bearer token"
        )


async def wait_until_closed(request: web.BaseRequest, socket: web.WebSocketResponse) -> None:
    """Wait until the client closes the WebSocket. Answer its pings, and ignore its messages."""
    async for message in socket:
        if message.type is WSMsgType.PING:
            await socket.pong(message.data)
        renew_allowance(request, UNREAD_BYTES)


class Sink(Protocol):
    """A destination to which the chunks of a container's log are written."""

    async def write(self, data: bytes) -> None:
        """Send a chunk of a container's log. Raise ConnectionResetError if the client is gone."""
        ...

    async def close(self) -> None:
        """End the log stream."""
        ...


class Messages:
    """Sends a container's log to a client as WebSocket messages."""

    def __init__(self, socket: web.WebSocketResponse) -> None:
        self._socket = socket

    async def write(self, data: bytes) -> None:
        """Send a chunk of a container's log as one WebSocket message."""
        if self._socket.ws_protocol == BASE64:
            await self._socket.send_str(base64.b64encode(data).decode())
        else:
            await self._socket.send_bytes(data)

    async def close(self) -> None:
        """Close the WebSocket."""
        await self._socket.close()


def log_protocols(request: web.BaseRequest) -> Sequence[str]:
    """Return the WebSocket subprotocols that the server supports for container logs.

    Raise BadRequest if the client offers subprotocols and none of them is supported.
    """
    names = offered_protocols(request)
    if names and not set(names) & set(LOG_PROTOCOLS):
        raise BadRequest(f"unable to upgrade: no subprotocol in common, got {sorted(names)}")
    return LOG_PROTOCOLS


async def send_events(
    request: web.BaseRequest, events: Events, *, text: bool, hold: Callable[[int], None]
) -> web.StreamResponse:
    """Send each watch event as a WebSocket message, until the watch or the connection ends.

    Args:
        text: True to send JSON as text messages, or False to send protobuf as binary messages.
        hold: Receives the number of bytes that are waiting for the client.
    """
    socket = await accept_websocket(request, offered_protocols(request))
    tasks = (
        asyncio.create_task(wait_until_closed(request, socket), name="watch-client"),
        asyncio.create_task(
            _send_messages(request, socket, events=events, text=text, hold=hold), name="watch-events"
        ),
    )
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await cancel_and_wait(*tasks)
    async with _drain_timeout(request):
        await socket.close()
    return socket


@contextlib.asynccontextmanager
async def _drain_timeout(request: web.BaseRequest) -> AsyncIterator[None]:
    """Close the connection if the client does not read the output of the `with` block in time."""
    try:
        async with time_limit(DRAIN_TIMEOUT_SECONDS):
            yield
    except TimeoutError:
        if request.transport is not None:
            abort(request.transport)


async def _send_messages(
    request: web.BaseRequest,
    socket: web.WebSocketResponse,
    *,
    events: Events,
    text: bool,
    hold: Callable[[int], None],
) -> None:
    with contextlib.suppress(ConnectionResetError):
        async for batch in events:
            hold(held_bytes(batch))
            async with _drain_timeout(request):
                for event in batch:
                    if len(event.frame) > WRITE_BYTES:
                        await _send_fragments(request, socket, frame=event.frame, text=text)
                    elif text:
                        await socket.send_str(event.frame.decode().rstrip("\n"))
                    else:
                        # A WebSocket message has its own length, so omit the length prefix.
                        await socket.send_bytes(event.frame[LENGTH_BYTES:])
            del batch, event  # An idle watch must not keep its last events in memory.
            hold(0)


async def _send_fragments(
    request: web.BaseRequest, socket: web.WebSocketResponse, *, frame: bytes, text: bool
) -> None:
    """Send a large watch event as a fragmented message (RFC 6455, section 5.4).

    aiohttp can only write a message at once. See `responses.pieces_of` for why that must be avoided.
    """
    rest = (
        memoryview(frame)[: len(frame) - frame.endswith(b"\n")] if text else memoryview(frame)[LENGTH_BYTES:]
    )
    opcode = WSMsgType.TEXT if text else WSMsgType.BINARY
    while rest:
        if socket.closed or request.transport is None or request.transport.is_closing():
            raise ConnectionResetError
        fragment = rest[:FRAGMENT_BYTES]
        rest = rest[FRAGMENT_BYTES:]
        flags = opcode if rest else opcode | FINAL_FRAGMENT
        if len(fragment) < TWO_BYTE_LENGTH:
            header = struct.pack("!BB", flags, len(fragment))
        else:
            header = struct.pack("!BBH", flags, TWO_BYTE_LENGTH, len(fragment))
        request.transport.write(header + fragment)
        await request.writer.drain()
        opcode = WSMsgType.CONTINUATION
