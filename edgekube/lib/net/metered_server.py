"""aiohttp's low-level server, with a limit on the bytes that it reads from each connection.

aiohttp limits only the length and the number of header lines. With its defaults, one connection can make it
hold 32 requests with up to 2 MB of headers and trailers each. Here, each connection has an allowance of
bytes, which the handler renews after it has authenticated the client.

Parsed input takes up to 40 times its size, so a connection holds at most one parsed request. All other input
waits as raw bytes. A request is parsed when the previous one has ended and its own headers are complete and
small enough. A request that `is_bulky` is the last one on its connection, because aiohttp keeps the previous
request in memory while a connection is idle.

aiohttp has no public hook for this, so this module extends its connection class and reads private attributes.
"""

import asyncio
import math
import re
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, cast

from aiohttp import StreamReader, web
from aiohttp.http import RawRequestMessage

from edgekube.lib.aio import abort
from edgekube.lib.errors import release_frames

MAX_MESSAGE_LENGTH = 200
UNLIMITED = math.inf
DEFAULT_ALLOWANCE_BYTES = 64 * 1024
"""Enough for all requests that a web page makes before it signs in."""
MAX_HEADER_BYTES = 72 * 1024
"""The limit on the headers of a request, as `_text_bytes` and `HEADER_OVERHEAD_BYTES` count them."""
HEADER_OVERHEAD_BYTES = 128
"""Each header counts as this much longer, because it becomes several Python objects."""
SHORT_URL_BYTES = 8 * 1024
"""A longer URL makes a request bulky, because parsed parameters take up to 30 times their size."""
READ_AHEAD_BYTES = 16 * 1024
"""Reading pauses when this many bytes are waiting behind the current request."""
WRITE_BUFFER_BYTES = 64 * 1024
"""Writing pauses when this many bytes are unsent. The default for TLS is 512 KiB."""
LAST_WRITE_BUFFER_BYTES = 1024 * 1024
"""Replaces `WRITE_BUFFER_BYTES` for the end of the response to a bulky request."""
END_OF_HEAD = re.compile(rb"[^\r\n]\r?\n\r?\n")
"""Matches the empty line after the headers, but not the empty lines that may precede a request."""
END_OF_HEAD_BYTES = 5
TARGET_WITHOUT_HOST = re.compile(rb"[\r\n]*+(?!CONNECT )[A-Z_-]++ (?:/|\* )")
"""Matches the start of a request whose target is a path or `*`. Only a forward proxy needs the other forms.

aiohttp decodes the host name in any other target before it calls the handler. An international name can take
more than a second, and an invalid one raises an exception that aiohttp does not handle.
"""
LONG_CONTENT_LENGTH = re.compile(rb"\ncontent-length:\s*+\d{21}", re.IGNORECASE)
"""aiohttp accepts any number of leading zeros, but `int` raises an exception for more than 4,300 digits."""
BAD_REQUEST = b"HTTP/1.1 400 Bad Request\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
HEAD_TOO_LARGE = (
    b"HTTP/1.1 431 Request Header Fields Too Large\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
)


class MeteredServer(web.Server):
    """An HTTP server that closes a connection if the client sends more bytes than allowed.

    Args:
        handler: Serves one request.
        allowance: The number of bytes that a new connection may send.
        backpressure: Whether to pause, instead of close, a connection that exceeds its allowance during a
            request. A client can then send a large body right after its headers. The handler must call either
            `renew_allowance` or `end_backpressure`, because the server cannot detect that the client closed a
            paused connection.
        on_stream_memory: Receives a connection and the bytes that its stream holds, after each change.
        options: The options of `aiohttp.web.Server`.
    """

    def __init__(
        self,
        handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]],
        *,
        allowance: int = DEFAULT_ALLOWANCE_BYTES,
        backpressure: bool = False,
        on_stream_memory: Callable[[web.RequestHandler, int], None] = lambda _handler, _size: None,
        **options: Any,
    ) -> None:
        factory = partial(_ObservedRequest, loop=asyncio.get_running_loop())
        super().__init__(handler, request_factory=factory, **options)
        self._allowance = allowance
        self._backpressure = backpressure
        self._on_stream_memory = on_stream_memory

    def __call__(self) -> web.RequestHandler:
        """Return the asyncio protocol object for a new HTTP connection."""
        return _MeteredConnection(
            self,
            allowance=self._allowance,
            backpressure=self._backpressure,
            on_stream_memory=self._on_stream_memory,
            **self._kwargs,
        )


class _ObservedRequest(web.BaseRequest):
    ATTRS = web.BaseRequest.ATTRS | {"observer"}
    observer: Callable[[web.StreamResponse], None] | None = None

    async def _prepare_hook(self, response: web.StreamResponse) -> None:
        if self.observer is not None:
            self.observer(response)


class _MeteredConnection(web.RequestHandler):
    __slots__ = (
        "_allowance",
        "_backpressure",
        "_body_bytes",
        "_chunked_body",
        "_is_busy",
        "_is_discarding",
        "_is_paused",
        "_on_stream_memory",
        "_pending",
        "_remaining",
        "_searched",
        "_skips_drain",
        "message_bytes",
        "stream_bytes",
        "upgraded_allowance",
    )

    def __init__(
        self,
        server: web.Server,
        *,
        allowance: int,
        backpressure: bool,
        on_stream_memory: Callable[[web.RequestHandler, int], None],
        **options: Any,
    ) -> None:
        super().__init__(server, loop=asyncio.get_running_loop(), **options)
        self._allowance = allowance
        self._backpressure = backpressure
        self._on_stream_memory = on_stream_memory
        self._remaining: float = allowance
        """The rest of the allowance. It is negative if the client has sent too much."""
        self.upgraded_allowance = UNLIMITED
        self.stream_bytes = 0
        """The sum of all calls to `charge_stream`."""
        self.message_bytes: int | None = None
        """The input that `release_messages` has not released yet, or None if the input is not counted."""
        self._pending = bytearray()
        """The input that has not been parsed yet."""
        self._searched = 0
        """The number of pending bytes that are known not to contain the end of the headers."""
        self._is_busy = False
        """Whether a request has been parsed and its response is not finished."""
        self._body_bytes = 0
        """The part of the current request's Content-Length that has not been parsed yet."""
        self._chunked_body: StreamReader | None = None
        self._skips_drain = False
        self._is_paused = False
        self._is_discarding = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        cast("asyncio.Transport", transport).set_write_buffer_limits(WRITE_BUFFER_BYTES)

    @property
    def is_unlimited_stream(self) -> bool:
        return self._payload_parser is not None and self.upgraded_allowance == UNLIMITED

    def report_stream(self) -> None:
        self._on_stream_memory(self, self.stream_bytes + (self.message_bytes or 0))

    def pause_writing(self) -> None:
        super().pause_writing()
        self._abort_if_stalled()

    def _is_far_ahead(self) -> bool:
        """Return True if much input is waiting behind the end of the current request.

        Pausing such a connection is not enough, because the TLS layer then buffers up to 768 KiB more.
        """
        has_whole_request = self._is_busy and not self._body_bytes and self._chunked_body is None
        return self._backpressure and has_whole_request and len(self._pending) > READ_AHEAD_BYTES

    def _abort_if_stalled(self) -> None:
        """Close the connection of a client that sends more requests without reading the responses."""
        if self._paused and self._is_far_ahead() and self.transport is not None:
            abort(self.transport)

    def _process_keepalive(self) -> None:
        transport = self.transport
        super()._process_keepalive()
        if transport is not None and self.transport is None:
            # A client can delay a graceful close, and the limits no longer count this connection.
            abort(transport)

    def data_received(self, data: bytes) -> None:
        if self._is_discarding or self.transport is None:
            return
        if not data:  # aiohttp resumes its parser with this call.
            super().data_received(data)
            if self._chunked_body is not None:
                self._advance()
            return
        self._remaining -= len(data)
        self._pending += data
        self._advance()

    def _advance(self) -> None:
        """Parse the input that belongs to the current request, and pause reading if too much is left."""
        transport = self.transport
        if self._is_discarding or transport is None or transport.is_closing():
            return
        if self._remaining < 0 and not self._backpressure:
            abort(transport)
            return
        if self._payload_parser is not None:
            self._set_paused(transport, is_paused=False)
            if self.message_bytes is not None:
                self.message_bytes += len(self._pending)
            self._parse(len(self._pending))
            if self.is_unlimited_stream:
                self.report_stream()
            return
        was_idle = not self._is_busy
        if was_idle:
            self._parse_head(transport)
        self._parse_body()
        if was_idle and self._is_far_ahead():
            self._discard_input()  # The response to the current request closes the connection.
        self._abort_if_stalled()
        is_full = self._remaining < 0 or len(self._pending) > READ_AHEAD_BYTES
        self._set_paused(transport, is_paused=self._is_busy and is_full)

    def _set_paused(self, transport: asyncio.Transport, *, is_paused: bool) -> None:
        was_paused = self._is_paused
        self._is_paused = is_paused
        if is_paused and transport.is_reading():
            transport.pause_reading()
        elif was_paused and not is_paused and not transport.is_closing():
            transport.resume_reading()

    def _parse(self, count: int) -> None:
        """Pass the first `count` pending bytes to aiohttp."""
        if count > 0:
            data = bytes(self._pending[:count])
            del self._pending[:count]
            super().data_received(data)

    def _parse_head(self, transport: asyncio.Transport) -> None:
        """Parse the next request line and its headers if they are complete. Refuse them if they are large."""
        found = END_OF_HEAD.search(self._pending, max(self._searched - END_OF_HEAD_BYTES, 0))
        end = found.end() if found else len(self._pending)
        self._searched = 0 if found else end
        if end > self._allowance or (found and _is_oversized(self._pending[:end])):
            self._refuse(transport, HEAD_TOO_LARGE)
            return
        if not found:
            return
        if not TARGET_WITHOUT_HOST.match(self._pending) or LONG_CONTENT_LENGTH.search(self._pending, 0, end):
            self._refuse(transport, BAD_REQUEST)
            return
        self._parse(end)
        if not self._messages:
            abort(transport)  # The parser would otherwise hold the headers of an unfinished request.
            return
        self._is_busy = True
        message, body = self._messages[0]
        if not isinstance(message, RawRequestMessage):  # aiohttp also queues parser errors.
            return
        if _is_bulky(message):
            self._messages[0] = (message._replace(should_close=True), body)
        if message.chunked:
            self._chunked_body = body
        elif not body.is_eof():
            self._body_bytes = int(message.headers.get("Content-Length", 0))

    def _refuse(self, transport: asyncio.Transport, response: bytes) -> None:
        self.end_backpressure(discard=True)
        transport.write(response)
        transport.close()

    def _parse_body(self) -> None:
        count = int(len(self._pending) + min(self._remaining, 0))
        if self._chunked_body is None:
            count = max(min(count, self._body_bytes), 0)
            self._body_bytes -= count
            self._parse(count)
            return
        # Only the parser can find the end of a chunked body. It gets small pieces, and none while it is
        # paused, so that it cannot parse a long URL behind that end.
        body = self._chunked_body
        while count > 0 and not (body.is_eof() or self._reading_paused or self._has_message_behind(body)):
            self._parse(min(count, SHORT_URL_BYTES))
            count -= SHORT_URL_BYTES
        if body.is_eof() or self._has_message_behind(body):
            while self._has_message_behind(body):
                release_frames(getattr(self._messages.pop()[0], "exc", None))
            self._discard_input()

    def _has_message_behind(self, body: StreamReader) -> bool:
        """Return True if the parser has queued an error or another request after the request with `body`."""
        return bool(self._messages) and self._messages[-1][1] is not body

    def renew_allowance(self, allowance: float | None) -> None:
        self._remaining = (self._allowance if allowance is None else allowance) - len(self._pending)
        self._advance()

    def end_backpressure(self, *, discard: bool) -> bool:
        is_exceeded = self._remaining < 0 or self._is_paused
        self._backpressure = False
        if discard or is_exceeded:
            self._discard_input()
        return is_exceeded

    def _discard_input(self) -> None:
        """Free the unserved input now, because a client can delay the closing for many seconds."""
        self._is_discarding = True
        self._pending.clear()
        self._message_tail = b""
        self._chunked_body = None
        self._parser = None  # It holds the trailers of a chunked body.
        if self.transport is not None:
            self._set_paused(self.transport, is_paused=False)

    async def finish_response(
        self, request: web.BaseRequest, resp: web.StreamResponse, start_time: float | None
    ) -> tuple[web.StreamResponse, bool]:
        # aiohttp would parse the body of a refused upgrade as further requests.
        self._message_tail = b""
        self._skips_drain = is_bulky(request)
        if is_bulky(request) and self.transport is not None and not self.transport.is_closing():
            # Waiting for the client to read would keep the request in memory after its handler has returned.
            self.transport.set_write_buffer_limits(LAST_WRITE_BUFFER_BYTES)
        response, is_reset = await super().finish_response(request, resp, start_time)
        if not request.keep_alive or self._is_discarding:
            response.force_close()
        if response.keep_alive:
            # aiohttp reads and ignores the rest of an unread body before it serves the next request.
            request.content.on_eof(self._schedule_next_request)
        elif request.content.is_eof():
            self._discard_input()
        return response, is_reset

    async def _drain_helper(self) -> None:
        """Wait until the client reads, unless that would keep a finished bulky request in memory."""
        if not self._skips_drain:
            await super()._drain_helper()

    def _schedule_next_request(self) -> None:
        # The parser may be the caller, and it is not reentrant.
        asyncio.get_running_loop().call_soon(self._start_next_request)

    def _start_next_request(self) -> None:
        self._is_busy = False
        self._advance()

    def set_parser(self, parser: Any, data_received_cb: Callable[[], None] | None = None) -> None:
        super().set_parser(parser, data_received_cb)
        self._backpressure = False
        self.renew_allowance(self.upgraded_allowance)

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        self.end_backpressure(discard=True)
        if isinstance(exc, ConnectionError) and (self.transport is None or self.transport.is_closing()):
            # The client disconnected during the response. This exception makes aiohttp log nothing.
            raise ConnectionResetError
        try:
            # The parser's message quotes its input.
            return super().handle_error(request, status, exc, message and message[:MAX_MESSAGE_LENGTH])
        finally:
            release_frames(exc)

    def connection_lost(self, exc: BaseException | None) -> None:
        if self._task_handler is not None:
            self._task_handler.add_done_callback(_release_cancellation)
        super().connection_lost(exc)
        self._discard_input()
        self._messages.clear()


def _text_bytes(text: str | bytearray) -> int:
    """Return the size of a decoded text at worst. One emoji makes each character take four bytes."""
    return len(text) * (1 if text.isascii() else 4)


def _is_oversized(head: bytearray) -> bool:
    """Return True if an unparsed request line or its headers would take too much memory.

    yarl keeps the last 128 URLs in each of several caches. A long URL must therefore be an ASCII path, which
    takes one byte for each character and enters only one of those caches.
    """
    line = head.lstrip(b"\r\n").partition(b"\n")[0]
    is_ascii_path = line.isascii() and line.partition(b" ")[2].startswith(b"/")
    return (len(line) > SHORT_URL_BYTES and not is_ascii_path) or _has_large_headers(head)


def _has_large_headers(head: bytearray) -> bool:
    """Return True if the headers behind an unparsed request line exceed `MAX_HEADER_BYTES`."""
    headers = head.strip(b"\r\n").partition(b"\n")[2]
    overhead = headers.count(b"\n") * HEADER_OVERHEAD_BYTES
    if overhead > MAX_HEADER_BYTES:
        return True
    return overhead + sum(map(_text_bytes, headers.split(b"\n"))) > MAX_HEADER_BYTES


def _is_bulky(message: RawRequestMessage) -> bool:
    return bool(message.chunked) or _text_bytes(message.path) > SHORT_URL_BYTES


def is_bulky(request: web.BaseRequest) -> bool:
    """Return True if a request has a long URL or a chunked body, which can take megabytes after parsing."""
    return _is_bulky(request._message)  # noqa: SLF001 - aiohttp has no public accessor


def is_unlimited_stream(handler: web.RequestHandler) -> bool:
    """Return True if a connection has been upgraded, and its client may send any amount of data."""
    return isinstance(handler, _MeteredConnection) and handler.is_unlimited_stream


def charge_stream(request: web.BaseRequest, size: int) -> None:
    """Add bytes to the memory that a connection's stream holds. A negative size releases them."""
    connection = cast("_MeteredConnection", request.protocol)
    connection.stream_bytes += size
    connection.report_stream()


def release_messages(request: web.BaseRequest, size: int) -> None:
    """Release input that is no longer in memory. After the first call, all upgraded input counts as held."""
    connection = cast("_MeteredConnection", request.protocol)
    connection.message_bytes = max((connection.message_bytes or 0) - size, 0)
    connection.report_stream()


def limit_after_upgrade(request: web.BaseRequest, allowance: int) -> None:
    """Set the allowance that a connection gets when it is upgraded. By default, it is unlimited."""
    cast("_MeteredConnection", request.protocol).upgraded_allowance = allowance


def _release_cancellation(task: "asyncio.Task[None]") -> None:
    """Retrieve a canceled task's CancelledError, to break the reference cycle through its traceback."""
    with suppress(asyncio.CancelledError):
        task.result()


@contextmanager
def observing_response(
    request: web.BaseRequest, observer: Callable[[web.StreamResponse], None]
) -> Iterator[None]:
    """Call `observer` just before the headers of a response are sent within the `with` block.

    This is the on_response_prepare signal of aiohttp's applications, which its low-level server lacks.
    `request` must belong to a `MeteredServer`.
    """
    observed = cast("_ObservedRequest", request)
    observed.observer = observer
    try:
        yield
    finally:
        observed.observer = None


def renew_allowance(request: web.BaseRequest, allowance: float | None = None) -> None:
    """Reset the number of bytes that the client may still send on a request's connection.

    A `MeteredServer` reads only a limited number of bytes from each connection. This limit, the allowance,
    bounds the memory that an unauthenticated client can use. Call this after authenticating the client.

    Input that has arrived but has not been parsed counts against the new allowance.

    Args:
        request: A request of a `MeteredServer`.
        allowance: The number of bytes that the client may send from now on. None means the allowance that
            the server gives to a new connection.
    """
    cast("_MeteredConnection", request.protocol).renew_allowance(allowance)


def end_backpressure(request: web.BaseRequest, *, discard: bool = False) -> bool:
    """From now on, close a request's connection instead of pausing it if the client sends too much.

    The limit is the connection's allowance, which is the number of bytes that the client may still send.

    Args:
        request: A request of a `MeteredServer`.
        discard: Ignore all further input instead. Use this when the response will close the connection.

    Returns:
        Whether the allowance is already exceeded. In that case further input is always ignored.
    """
    return cast("_MeteredConnection", request.protocol).end_backpressure(discard=discard)
