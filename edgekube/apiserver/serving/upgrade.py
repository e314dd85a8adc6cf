"""Upgrades HTTP connections to other protocols (RFC 9110, section 7.8)."""

import asyncio
from typing import Any, cast

from aiohttp import web
from aiohttp.http import StreamWriter
from multidict import CIMultiDict

from edgekube.api.errors import ServiceUnavailable

BUFFER_BYTES = 64 * 1024
"""The buffer limit for data that has not been consumed. asyncio pauses reading at twice this size."""


def requested_protocol(raw: web.BaseRequest) -> str:
    """Return the protocol that a request upgrades to, or "" if it is not an upgrade request."""
    tokens = {token.strip().lower() for token in raw.headers.get("Connection", "").split(",")}
    return raw.headers.get("Upgrade", "") if "upgrade" in tokens else ""


class UpgradedReader:
    """Exposes the incoming bytes of an upgraded connection as a stream with flow control."""

    def __init__(self, transport: asyncio.Transport) -> None:
        self.stream = asyncio.StreamReader(limit=BUFFER_BYTES)
        # The stream pauses and resumes the transport to apply backpressure.
        cast("Any", self.stream).set_transport(transport)

    def feed_data(self, data: bytes) -> tuple[bool, bytes]:
        """Add received bytes to the upgraded connection's stream.

        Always return `(False, b"")`, so that no data goes back to aiohttp's HTTP parser.
        """
        if data:
            self.stream.feed_data(data)
        return False, b""

    def feed_eof(self) -> None:
        """Mark the end of the upgraded connection's incoming data."""
        self.stream.feed_eof()


async def upgrade(
    raw: web.BaseRequest, headers: CIMultiDict[str], protocol: str
) -> tuple[web.StreamResponse, asyncio.StreamReader, StreamWriter]:
    """Send 101 Switching Protocols, and return the response, a reader and a writer.

    Args:
        headers: Additional response headers.
        protocol: The value for the Upgrade header.

    Raises:
        ServiceUnavailable: The client has disconnected.
    """
    if raw.transport is None:
        raise ServiceUnavailable("the client has disconnected")
    feed = UpgradedReader(raw.transport)
    response = web.StreamResponse(status=101, headers=headers)
    response.headers["Connection"] = "Upgrade"
    response.headers["Upgrade"] = protocol
    response.force_close()
    # From here on, the connection no longer carries HTTP.
    raw.protocol.set_parser(cast("Any", feed))
    await response.prepare(raw)
    return response, feed.stream, StreamWriter(raw.protocol, asyncio.get_running_loop())
