"""Writes response bodies and watch events to HTTP clients.

A large body is compressed in a thread and written in pieces, so that it does not delay other requests.
A watcher that does not read its events is disconnected, so that events cannot accumulate in memory.
"""

import asyncio
import logging
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

from aiohttp import web
from multidict import CIMultiDict

from edgekube.apiserver.base.request import Event, Events, Response
from edgekube.apiserver.cache.watch_stream import WatchStream
from edgekube.lib.aio import abort
from edgekube.lib.problems import EXPECTED
from edgekube.lib.tasks import time_limit
from edgekube.lib.time_budget import TimeBudget

log = logging.getLogger(__name__)

WRITE_BYTES = 120 * 1024
"""The approximate size of one piece of a large body."""
GZIP_MIN_BYTES = 128 * 1024
"""Smaller bodies are not compressed. kube-apiserver has the same threshold."""
GZIP_WBITS = 16 + zlib.MAX_WBITS
MAX_UNSENT_EVENT_BYTES = 1024 * 1024
"""A watcher is disconnected when more than this is waiting to be sent to it."""
DRAIN_TIMEOUT_SECONDS = 60.0
"""A watcher is also disconnected when it takes longer than this to read one batch of events."""

Hold = Callable[[int], None]
"""Receives the number of bytes that are waiting for a client, and counts them against the output budget."""


async def send_body(raw: web.BaseRequest, response: Response, *, keep_alive: bool) -> web.StreamResponse:
    """Send an HTTP response that is not a watch.

    The connection is closed afterward unless `keep_alive` is set.
    """
    headers = _headers_of(response)
    length = response.length
    accepts_gzip = "gzip" in raw.headers.get("Accept-Encoding", "")
    if length >= GZIP_MIN_BYTES and accepts_gzip and "Content-Encoding" not in headers:
        response.parts = await _gzip(response)
        response.separator = b""
        headers["Content-Encoding"] = "gzip"
        length = response.length
    # aiohttp keeps the last response of an idle connection, so that object must not contain a large body.
    is_streamed = length > WRITE_BYTES
    if is_streamed:
        output = web.StreamResponse(status=response.code, headers=headers)
    else:
        output = web.Response(body=response.body, status=response.code, headers=headers)
    if not keep_alive:
        output.force_close()
    if is_streamed:
        output.content_length = length
        await output.prepare(raw)
        if raw.method == "HEAD":
            return output
        budget = TimeBudget()
        for piece in _body_pieces(response, WRITE_BYTES):
            await output.write(piece)
            await budget.checkpoint()
    return output


async def send_events(
    raw: web.BaseRequest, response: Response, *, events: Events, hold: Callable[[int], None]
) -> web.StreamResponse:
    """Send the events of a watch as HTTP chunks, until the watch ends or the client stops reading.

    Args:
        raw: The aiohttp request whose connection receives the events.
        response: The source of the status code, content type and headers. Its body is not sent.
        events: The watch events, in batches. A large batch is sent as several chunks.
        hold: Receives the number of bytes that are waiting for the client.
    """
    output = web.StreamResponse(status=response.code, headers=_headers_of(response))
    output.enable_chunked_encoding()
    await output.prepare(raw)
    transport = raw.transport
    if transport is None:
        return output
    transport.set_write_buffer_limits(WRITE_BYTES)
    writer = _EventWriter(raw, transport, hold=hold)
    if isinstance(events, WatchStream):
        events.deliver_to(writer.write_small, on_overflow=writer.disconnect)
    async for batch in events:
        await writer.write(batch)
        del batch  # An idle watch must not keep its last events in memory.
        if transport.is_closing():
            break
    return output


class _EventWriter:
    """Writes the encoded events of one watch as HTTP chunks."""

    def __init__(
        self, raw: web.BaseRequest, transport: asyncio.Transport, *, hold: Callable[[int], None]
    ) -> None:
        self._raw = raw
        self._transport = transport
        self._hold = hold
        self._budget = TimeBudget()

    def disconnect(self) -> None:
        log.warning(
            "closing the watch of %s by %s: the client does not read events",
            self._raw.path,
            self._raw.remote,
            extra=EXPECTED,
        )
        abort(self._transport)

    def write_small(self, frames: Sequence[bytes]) -> bool:
        """Write a batch without waiting, for the watch cache. Return False if it is too large for that."""
        if sum(map(len, frames)) > WRITE_BYTES:
            return False
        if not self._transport.is_closing():
            self._write_chunk(b"".join(frames))
            if (unsent := self._transport.get_write_buffer_size()) > MAX_UNSENT_EVENT_BYTES:
                self.disconnect()
            else:
                self._hold(unsent)
        return True

    async def write(self, batch: Sequence[Event]) -> None:
        """Write a batch of any size, and wait until the client has read most of it."""
        self._hold(held_bytes(batch))
        try:
            async with time_limit(DRAIN_TIMEOUT_SECONDS):
                for piece in pieces_of(event.frame for event in batch):
                    if self._transport.is_closing():
                        break
                    self._write_chunk(piece)
                    await self._raw.writer.drain()
                    await self._budget.checkpoint()
        except TimeoutError:
            self.disconnect()
        self._hold(0)

    def _write_chunk(self, data: bytes) -> None:
        self._transport.write(b"%x\r\n%b\r\n" % (len(data), data))


def held_bytes(batch: Sequence[Event]) -> int:
    """Return the size of a batch that waits for its client. A table row counts as its whole object."""
    return sum(max(len(event.frame), event.source_bytes) for event in batch)


def pieces_of(frames: Iterable[bytes]) -> Iterator[bytes]:
    """Yield the concatenated frames in pieces of at most `WRITE_BYTES`.

    A TLS transport passes each write to the TCP transport, whose buffer it neither reports nor waits for.
    A large write would therefore stay in memory without being counted.
    """
    piece = bytearray()
    for frame in frames:
        rest = memoryview(frame)
        while rest:
            room = WRITE_BYTES - len(piece)
            piece += rest[:room]
            rest = rest[room:]
            if len(piece) == WRITE_BYTES:
                yield bytes(piece)
                piece.clear()
    if piece:
        yield bytes(piece)


def _headers_of(response: Response) -> CIMultiDict[str]:
    headers = CIMultiDict([("Content-Type", response.content_type), *response.headers])
    headers.setdefault("Cache-Control", "no-cache, private")
    # By default, aiohttp would disclose its own version and Python's.
    headers.setdefault("Server", "edgekube")
    return headers


def _body_pieces(response: Response, size: int) -> Iterator[bytes]:
    """Yield a body in pieces of at most about twice `size` bytes.

    The last piece stays in the connection's buffer after the response has stopped counting as unread.
    """
    batch: list[bytes] = []
    batch_bytes = 0
    for part in response.parts:
        if len(part) > size:
            if batch:
                yield response.separator.join([*batch, b""])
            yield from (part[start : start + size] for start in range(0, len(part), size))
        else:
            batch.append(part)
            batch_bytes += len(part)
            if batch_bytes < size:
                continue
            yield response.separator.join(batch)
        batch = [b""]
        batch_bytes = 0
    if rest := response.separator.join(batch):
        yield rest


async def _gzip(response: Response) -> Sequence[bytes]:
    """Compress a body piece by piece, so that the work ends and is freed when the connection is closed."""
    compressor = _compressor()
    pieces = _body_pieces(response, 4 * WRITE_BYTES)
    return [await asyncio.to_thread(compressor.compress, piece) for piece in pieces] + [compressor.flush()]


def _compressor() -> Any:
    """Return a gzip compressor that uses zlib-ng.

    Compression takes most of the time of a large list response, and zlib-ng halves that time.
    """
    try:
        from zlib_ng import zlib_ng  # noqa: PLC0415 - small clusters never send large responses
    except ImportError:  # zlib-ng has no wheel for 32-bit ARM.
        return zlib.compressobj(1, wbits=GZIP_WBITS)
    # Level 2 of zlib-ng compresses about as well as level 1 of zlib.
    return zlib_ng.compressobj(2, wbits=GZIP_WBITS)
