"""
Watches and logs as WebSocket messages (apimachinery's wsstream): for browsers, which cannot read endless responses.

A watch event is a message, of text, or binary in protobuf. Of a log every piece is a binary message, or one
of base64 text when the client asks for that.
"""

import asyncio
import base64
import contextlib
from collections.abc import Sequence
from typing import Protocol

from aiohttp import web

from edgekube.api.errors import BadRequest
from edgekube.apiserver.authn.authenticator import TOKEN_SUBPROTOCOL
from edgekube.apiserver.base.request import Events
from edgekube.apiserver.serving.upgrade import requested_protocol

BINARY = "binary.k8s.io"
BASE64 = "base64.binary.k8s.io"
LOG_PROTOCOLS = (BINARY, BASE64)
MESSAGE_LIMIT = 4096
"""Bytes of a message from a client that has nothing to say."""
LENGTH_BYTES = 4
"""Bytes of the length before an event in protobuf (apimachinery's length-delimited frames)."""


def is_websocket(request: web.BaseRequest) -> bool:
    """Whether a request is a WebSocket upgrade."""
    return requested_protocol(request).lower() == "websocket"


def offered_protocols(request: web.BaseRequest) -> Sequence[str]:
    """Return the subprotocols a client offers, without the one that carries its token."""
    names = request.headers.get("Sec-WebSocket-Protocol", "").split(",")
    return [text for name in names if (text := name.strip()) and not text.startswith(TOKEN_SUBPROTOCOL)]


async def accept_websocket(
    request: web.BaseRequest, protocols: Sequence[str], *, limit: int = MESSAGE_LIMIT
) -> web.WebSocketResponse:
    """Change a connection to a WebSocket; without compression, by which a megabyte stands for a gigabyte."""
    socket = web.WebSocketResponse(protocols=protocols, max_msg_size=limit, compress=False)
    await socket.prepare(request)
    return socket


async def wait_until_closed(socket: web.WebSocketResponse) -> None:
    """Wait until the client closes the WebSocket; its messages are ignored."""
    async for _ in socket:
        pass


class Sink(Protocol):
    """The receiver of a log's pieces."""

    async def write(self, data: bytes) -> None:
        """Send a piece; raises ConnectionResetError."""
        ...

    async def close(self) -> None:
        """End the log."""
        ...


class Messages:
    """Sends a log as WebSocket messages."""

    def __init__(self, socket: web.WebSocketResponse) -> None:
        self._socket = socket

    async def write(self, data: bytes) -> None:
        """Send a message."""
        if self._socket.ws_protocol == BASE64:
            await self._socket.send_str(base64.b64encode(data).decode())
        else:
            await self._socket.send_bytes(data)

    async def close(self) -> None:
        """Close it."""
        await self._socket.close()


def log_protocols(request: web.BaseRequest) -> Sequence[str]:
    """Return the subprotocols of log streams; raises BadRequest when the client offers only others."""
    names = offered_protocols(request)
    if names and not set(names) & set(LOG_PROTOCOLS):
        raise BadRequest(f"unable to upgrade: no subprotocol in common, got {sorted(names)}")
    return LOG_PROTOCOLS


async def send_events(request: web.BaseRequest, events: Events, *, text: bool) -> web.StreamResponse:
    """Send each event of a watch as a message, until either side ends."""
    socket = await accept_websocket(request, offered_protocols(request))
    ways = (
        asyncio.create_task(wait_until_closed(socket), name="watch-client"),
        asyncio.create_task(_tell(socket, events, text=text), name="watch-events"),
    )
    try:
        await asyncio.wait(ways, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for way in ways:
            way.cancel()
        await asyncio.gather(*ways, return_exceptions=True)
    await socket.close()
    return socket


async def _tell(socket: web.WebSocketResponse, events: Events, *, text: bool) -> None:
    with contextlib.suppress(ConnectionResetError):
        async for batch in events:
            for event in batch:
                if text:
                    await socket.send_str(event.frame.decode().rstrip("\n"))
                else:
                    # A message says itself how long it is.
                    await socket.send_bytes(event.frame[LENGTH_BYTES:])
