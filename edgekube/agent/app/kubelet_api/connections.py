"""Reads requests from the connections of the kubelet port, and writes the responses.

This module uses h11, because importing aiohttp would take 10 MiB on every node that Prometheus scrapes.
"""

import asyncio
import logging
import socket
import ssl
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from http import HTTPStatus
from typing import Any, cast

from edgekube.apiserver.kubelet import node_streams
from edgekube.apiserver.serving.connection_limits import ConnectionLimits
from edgekube.apiserver.serving.listener import Listener
from edgekube.lib.aio import abort, race
from edgekube.lib.errors import release_frames
from edgekube.lib.net.http1 import ServerConnection
from edgekube.lib.tasks import TaskGroup, time_limit
from edgekube.protocol.base import Stream

log = logging.getLogger(__name__)

MAX_HEAD_BYTES = 16 * 1024
MAX_INPUT_BYTES = 4 * MAX_HEAD_BYTES
"""A connection is closed if its client sends more than this between two successful responses."""
WRITE_BUFFER_BYTES = 64 * 1024
"""Writing pauses when this many bytes are unsent. The default for TLS is 512 KiB."""
REQUEST_SECONDS = 90.0
"""The time within which a client must send its next request."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Request:
    """The parts of a request that the kubelet API uses. Other headers are dropped, and a body is not read."""

    method: str
    target: str
    """The encoded path and query."""
    authorization: str
    address: str
    certificate: dict[str, Any]
    """The client's verified certificate. It is empty if there is none."""
    transport: asyncio.Transport | None


@dataclass(frozen=True, slots=True, kw_only=True)
class Response:
    """A complete response."""

    status: int = HTTPStatus.OK
    body: bytes
    content_type: str = "text/plain; charset=utf-8"


@dataclass(frozen=True, slots=True, kw_only=True)
class StreamedResponse:
    """A response whose body comes from the agent. Sending it closes the stream."""

    status: int
    headers: Mapping[str, str]
    stream: Stream


Handler = Callable[[Request], Awaitable[Response | StreamedResponse]]


class _LimitedReader(asyncio.StreamReader):
    """Closes a connection that sends too much. asyncio would pause it, which hides a disconnect."""

    def __init__(self) -> None:
        super().__init__(MAX_INPUT_BYTES)
        self._allowed_bytes = MAX_INPUT_BYTES
        self._connection: asyncio.BaseTransport | None = None

    def renew_allowance(self) -> None:
        self._allowed_bytes = MAX_INPUT_BYTES

    def set_transport(self, transport: asyncio.BaseTransport) -> None:
        super().set_transport(transport)
        self._connection = transport

    def feed_data(self, data: Any) -> None:
        self._allowed_bytes -= len(data)
        if self._allowed_bytes >= 0:
            super().feed_data(data)
        else:
            abort(cast("asyncio.Transport", self._connection))


async def serve_connections(
    listener: socket.socket, handler: Handler, *, limits: ConnectionLimits, context: ssl.SSLContext | None
) -> None:
    """Pass the requests of all clients to `handler` until canceled. TLS is used unless `context` is None."""
    async with TaskGroup() as group:

        def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            group.create_task(_serve_connection(reader, writer, handler=handler))

        def new_protocol() -> asyncio.Protocol:
            return asyncio.StreamReaderProtocol(_LimitedReader(), connected)

        await Listener(new_protocol, limits).run([listener], context)


async def _serve_connection(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, *, handler: Handler
) -> None:
    connection = ServerConnection(reader, writer, max_head_bytes=MAX_HEAD_BYTES)
    try:
        writer.transport.set_write_buffer_limits(WRITE_BUFFER_BYTES)
        # A disconnect cancels the handler, so that waiting requests cannot outnumber the connections.
        await race(_serve_requests(connection, handler), writer.wait_closed())
    except Exception as error:  # noqa: BLE001 - a client must not end the process, which resets its limits
        log.debug("closing a connection: %r", error)
        abort(writer.transport)
        release_frames(error)
    finally:
        if not writer.is_closing():
            writer.close()


async def _serve_requests(connection: ServerConnection, handler: Handler) -> None:
    """Respond to requests until one fails, so that only an authorized client can reuse its connection."""
    while True:
        response = await handler(await _read_request(connection))
        if isinstance(response, StreamedResponse):
            await _relay(response, connection)
            return
        headers = {"Content-Type": response.content_type}
        if response.status == HTTPStatus.OK:
            cast("_LimitedReader", connection.reader).renew_allowance()
        else:
            headers["Connection"] = "close"
        await connection.respond(response.status, headers, response.body)
        del response
        if not connection.start_next_request():
            return


async def _read_request(connection: ServerConnection) -> Request:
    async with time_limit(REQUEST_SECONDS):
        head = await connection.read_request()
    transport = connection.writer.transport
    return Request(
        method=head.method,
        target=head.target,
        authorization=head.headers.get("authorization", ""),
        address=transport.get_extra_info("peername")[0],
        certificate=transport.get_extra_info("peercert") or {},
        transport=cast("asyncio.Transport", transport),
    )


async def _relay(response: StreamedResponse, connection: ServerConnection) -> None:
    try:
        await connection.start_response(response.status, {**response.headers, "Connection": "close"})
        async for piece in node_streams.body_of(response.stream):
            await connection.send(piece)
        await connection.end_response()
    finally:
        await response.stream.close()
