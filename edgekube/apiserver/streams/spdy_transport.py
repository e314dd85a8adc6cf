"""
Transports of SPDY/3.1 frames: an upgraded connection, or a WebSocket (KEP-4006).

Clients of before Kubernetes 1.31, and every program that uses client-go's SPDY executor, do the former.
"""

import contextlib
from asyncio import StreamReader
from collections.abc import AsyncIterator, Sequence
from typing import Protocol

from aiohttp import WSMsgType, web
from aiohttp.http import StreamWriter
from multidict import CIMultiDict

from edgekube.api.errors import Forbidden
from edgekube.apiserver.serving.upgrade import requested_protocol, upgrade
from edgekube.lib.time_budget import TimeBudget

SPDY = "SPDY/3.1"
PROTOCOL = "X-Stream-Protocol-Version"
"""Says what the streams of a SPDY connection are for: the client its choices, the server which it takes."""
CHUNK = 64 * 1024


class SpdyTransport(Protocol):
    """A bidirectional stream of bytes."""

    def __aiter__(self) -> AsyncIterator[bytes]:
        """Yield received bytes until the client disconnects."""
        ...

    async def send(self, data: bytes) -> None:
        """Send whole frames; raises ConnectionResetError after the client disconnected."""
        ...

    async def close(self) -> None:
        """Close the sending side."""
        ...


class WebSocketTransport:
    """SPDY frames in binary WebSocket messages."""

    def __init__(self, socket: web.WebSocketResponse) -> None:
        self._socket = socket

    async def __aiter__(self) -> AsyncIterator[bytes]:
        """Yield messages in pieces: all frames of one are unpacked at once."""
        budget = TimeBudget()
        async for message in self._socket:
            if message.type is WSMsgType.BINARY:
                for at in range(0, len(message.data), CHUNK):
                    await budget.checkpoint()
                    yield message.data[at : at + CHUNK]

    async def send(self, data: bytes) -> None:
        """Send one message."""
        await self._socket.send_bytes(data)

    async def close(self) -> None:
        """Close the WebSocket."""
        await self._socket.close()


class UpgradedTransport:
    """SPDY frames on an upgraded connection, which ends with the request."""

    def __init__(self, reader: StreamReader, writer: StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def __aiter__(self) -> AsyncIterator[bytes]:
        """Yield received bytes."""
        with contextlib.suppress(OSError):
            while data := await self._reader.read(CHUNK):
                yield data

    async def send(self, data: bytes) -> None:
        """Write."""
        await self._writer.write(data)

    async def close(self) -> None:
        """Leave it to the end of the request."""


def is_spdy_upgrade(request: web.BaseRequest) -> bool:
    """Whether a request is an upgrade to SPDY/3.1."""
    return requested_protocol(request).upper() == SPDY


def negotiate_protocol(request: web.BaseRequest, served: Sequence[str]) -> str:
    """Return the first protocol of the client's choices that is served, "" if it names none; raises Forbidden."""
    lines = request.headers.getall(PROTOCOL, ())
    choices = [name for line in lines for word in line.split(",") if (name := word.strip())]
    if not choices:
        return ""
    for name in choices:
        if name in served:
            return name
    offered = " ".join(choices)
    accepted = " ".join(served)
    raise Forbidden(
        f"unable to upgrade: unable to negotiate protocol: client supports [{offered}], server accepts [{accepted}]"
    )


async def spdy_upgrade(
    request: web.BaseRequest, protocol: str
) -> tuple[web.StreamResponse, UpgradedTransport]:
    """Upgrade a connection to SPDY/3.1 with stream protocol `protocol`."""
    headers: CIMultiDict[str] = CIMultiDict({PROTOCOL: protocol} if protocol else {})
    response, reader, writer = await upgrade(request, headers, SPDY)
    return response, UpgradedTransport(reader, writer)
