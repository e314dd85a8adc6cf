"""A minimal HTTP/1.1 client and server over asyncio streams, based on h11 (RFC 9112).

This module only reads and writes messages. The caller opens and closes the connection, which may use a Unix
socket, TLS or another network namespace. The caller also sets timeouts.

  reader, writer = await asyncio.open_connection(host, port)
  connection = ClientConnection(reader, writer)
  response = await connection.request("GET", "/healthz", {"Host": host, "Connection": "close"})
  async for chunk in connection.body(): ...          # or: await connection.read_body(limit)

On the server side:

  connection = ServerConnection(reader, writer)
  request = await connection.read_request()
  await connection.respond(200, {"Content-Type": "text/plain"}, b"ok")

Received header names are lowercase, and repeated headers are joined with ", ". All methods raise HttpError
for a malformed, oversized or truncated message, and OSError for a connection failure.

After a response with status 101 (`Upgrade`), the caller takes over both streams. Nothing beyond the
response's headers has been read.
"""

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from http import HTTPStatus

import h11

from edgekube.lib.errors import EdgekubeError

MAX_HEADER_BYTES = 1 << 16
"""The maximum combined size of a message's start line and headers."""
MAX_INFORMATIONAL = 5
"""The maximum number of 1xx responses before the final response, as in Go's HTTP client."""
READ_BYTES = 1 << 16
Headers = Mapping[str, str] | Iterable[tuple[str, str]]


class HttpError(EdgekubeError):
    """The peer violated HTTP/1.1, exceeded a limit, or closed the connection too early."""


@dataclass(frozen=True, slots=True)
class Response:
    """The status code and headers of an HTTP response."""

    status: int
    headers: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class Request:
    """The method, target (path and query) and headers of an HTTP request."""

    method: str
    target: str
    headers: Mapping[str, str]


class _Connection:
    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        role: type[h11.CLIENT | h11.SERVER],
        *,
        max_head_bytes: int = MAX_HEADER_BYTES,
    ) -> None:
        self.reader = reader
        self.writer = writer
        self._state = h11.Connection(role, max_incomplete_event_size=max_head_bytes)
        self._max_head_bytes = max_head_bytes

    def _write(self, *events: h11.Event) -> None:
        try:
            for event in events:
                self.writer.write(self._state.send(event) or b"")
        except h11.LocalProtocolError as error:
            raise HttpError(str(error)) from error

    async def _next_head(self) -> h11.Event:
        while (event := self._next_event()) is None:
            self._receive(await self._read_head())
        return event

    async def _read_head(self) -> bytes:
        return await self.reader.read(self._max_head_bytes)

    def _next_event(self) -> h11.Event | None:
        """Return the next complete h11 event, or None if more bytes are needed."""
        try:
            event = self._state.next_event()
        except h11.RemoteProtocolError as error:
            raise HttpError(str(error)) from error
        if event is h11.NEED_DATA:
            return None
        if not isinstance(event, h11.Event):
            raise HttpError("the HTTP connection cannot be reused for another message")  # h11.PAUSED
        return event

    def _receive(self, data: bytes) -> None:
        try:
            self._state.receive_data(data)
        except h11.RemoteProtocolError as error:
            raise HttpError(str(error)) from error

    async def body(self) -> AsyncIterator[bytes]:
        """Yield the body of the received message in chunks, as it arrives."""
        while not isinstance(event := self._next_event(), h11.EndOfMessage):
            if event is None:
                self._receive(await self.reader.read(READ_BYTES))
            elif isinstance(event, h11.Data):
                yield bytes(event.data)
            else:
                raise HttpError("the peer closed the connection before the message was complete")

    async def read_body(self, limit: int) -> bytes:
        """Return the whole body. Raise HttpError if it is larger than `limit` bytes."""
        body = bytearray()
        async for piece in self.body():
            body += piece
            if len(body) > limit:
                raise HttpError(f"the HTTP body is larger than {limit} bytes")
        return bytes(body)


class ClientConnection(_Connection):
    """The client side of an HTTP connection, which carries one request."""

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        *,
        max_informational: int = MAX_INFORMATIONAL,
    ) -> None:
        super().__init__(reader, writer, h11.CLIENT)
        self._max_informational = max_informational

    async def _read_head(self) -> bytes:
        """Read one line of the response headers.

        Reading line by line ensures that no data after the headers is consumed from the stream.
        """
        try:
            return await self.reader.readline()
        except ValueError as error:
            raise HttpError("HTTP response header line too long") from error

    async def request(
        self, method: str, target: str, headers: Headers, *, body: bytes | AsyncIterator[bytes] = b""
    ) -> Response:
        """Send a request, and return the status and headers of the response.

        Args:
            target: The path and query string.
            body: Bytes are sent with a Content-Length. An iterator is sent with chunked encoding, unless
                `headers` contains its length.
        """
        fields = _fields(headers)
        if not isinstance(body, bytes):
            if not _has_length(fields):
                fields.append(("Transfer-Encoding", "chunked"))
        elif body:
            fields.append(("Content-Length", str(len(body))))
        try:
            head = h11.Request(method=method, target=target, headers=fields)
        except h11.LocalProtocolError as error:
            raise HttpError(str(error)) from error
        self._write(head, *([h11.Data(data=body)] if body and isinstance(body, bytes) else []))
        # A server that rejects a request may close before it reads the whole body. Its response is still
        # readable.
        with suppress(ConnectionError):
            if not isinstance(body, bytes):
                async for piece in body:
                    self._write(h11.Data(data=piece))
                    await self.writer.drain()
            self._write(h11.EndOfMessage())
            await self.writer.drain()
        for _ in range(self._max_informational + 1):
            event = await self._next_head()
            if not isinstance(event, h11.Response | h11.InformationalResponse):
                raise HttpError("the server closed the connection without a response")
            if isinstance(event, h11.Response) or event.status_code == HTTPStatus.SWITCHING_PROTOCOLS:
                return Response(event.status_code, _joined(event.headers))
        raise HttpError("too many 1xx informational responses")


class ServerConnection(_Connection):
    """The server side of an HTTP connection. It carries one request, unless `start_next_request` is called.

    A TLS handshake is rejected at its first byte. A request line and headers of up to `max_head_bytes` are
    always accepted, and those of more than twice that size never are.
    """

    def __init__(
        self,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        *,
        max_head_bytes: int = MAX_HEADER_BYTES,
    ) -> None:
        super().__init__(reader, writer, h11.SERVER, max_head_bytes=max_head_bytes)
        self._head_only = False

    async def read_request(self) -> Request:
        """Read the request line and the headers."""
        event = await self._next_head()
        if not isinstance(event, h11.Request):
            raise HttpError("the client closed the connection without a request")
        self._head_only = event.method == b"HEAD"
        return Request(event.method.decode(), event.target.decode(), _joined(event.headers))

    def start_next_request(self) -> bool:
        """Prepare for another request after a complete response. Return False if the connection must close.

        That is the case if either side has requested it, or if the request has a body that was not read.
        """
        if self._state.their_state is h11.SEND_BODY:
            self._next_event()
        if not (self._state.their_state is h11.DONE and self._state.our_state is h11.DONE):
            return False
        self._state.start_next_cycle()
        return True

    async def respond(self, status: int, headers: Headers, body: bytes = b"") -> None:
        """Send a complete response.

        Args:
            status: The HTTP status code.
            headers: The response headers. Content-Length is added if it is missing.
            body: The response body, which is omitted for a HEAD request.
        """
        fields = _fields(headers)
        if not _has_length(fields):
            fields.append(("Content-Length", str(len(body))))
        await self.start_response(status, fields)
        if body and not self._head_only:
            await self.send(body)
        await self.end_response()

    async def start_response(self, status: int, headers: Headers) -> None:
        """Send the status and headers of a response. Call `send` afterward to stream the body.

        The body uses chunked encoding unless `headers` contains Content-Length.
        """
        reason = next((each.phrase for each in HTTPStatus if each == status), "")
        self._write(h11.Response(status_code=status, headers=_fields(headers), reason=reason))
        await self.writer.drain()

    async def send(self, piece: bytes) -> None:
        """Send part of the body, and wait until the connection can accept more data."""
        self._write(h11.Data(data=piece))
        await self.writer.drain()

    async def end_response(self) -> None:
        """Complete the response."""
        self._write(h11.EndOfMessage())
        await self.writer.drain()


def _fields(headers: Headers) -> list[tuple[str, str]]:
    return list(headers.items() if isinstance(headers, Mapping) else headers)


def _has_length(fields: Iterable[tuple[str, str]]) -> bool:
    return any(name.lower() == "content-length" for name, _ in fields)


def _joined(fields: Iterable[tuple[bytes, bytes]]) -> Mapping[str, str]:
    headers: dict[str, str] = {}
    for name, value in ((name.decode("latin-1"), value.decode("latin-1")) for name, value in fields):
        headers[name] = f"{headers[name]}, {value}" if name in headers else value
    return headers
