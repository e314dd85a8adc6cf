"""
HTTP/1.1 connections, parsed here as long as requests are simple ones; all others are aiohttp's.

Anything else — upgrades, chunked bodies, streams, odd syntax — makes a connection aiohttp's for good,
beginning with the first byte of that request.
"""

import asyncio
import logging
import socket
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Any, cast

from aiohttp import web

from edgekube.api.errors import RequestEntityTooLarge, Timeout
from edgekube.apiserver.authn.user import ANONYMOUS, User
from edgekube.apiserver.handler import failure
from edgekube.apiserver.http1.base import RawRequest, RequestHandler
from edgekube.apiserver.http1.connection_limits import ConnectionLimits
from edgekube.apiserver.http1.headers import (
    REQUEST_LINE,
    ResponseHeaders,
    content_length,
    entity_headers,
    parse_headers,
    parse_target,
)
from edgekube.apiserver.http1.large_bodies import WRITE_BYTES, compressed_headers, pieces_of
from edgekube.apiserver.http1.repetition import Repetition, is_worth_preparing
from edgekube.apiserver.http1.upload_slots import UploadSlots
from edgekube.apiserver.repeated_get import REPEAT_SECONDS
from edgekube.apiserver.request import Response
from edgekube.apiserver.watch_stream import Events
from edgekube.lib.aio import abort

log = logging.getLogger(__name__)

BODY_LIMIT = 3 * 1024 * 1024
"""Bytes of a request body (Kubernetes' MaxRequestBodyBytes)."""
HEAD_LIMIT = 320 * 1024
"""Bytes of a request's line and headers; aiohttp would hold megabytes of them."""
CACHED_HEADER_BYTES = 8 * 1024
PIPELINE_LIMIT = 256 * 1024
"""Bytes that a client may send while it waits for an answer, before it is not read."""
IDLE_SECONDS = 75.0
"""Seconds without a request after which a connection is closed."""
REQUEST_TIMEOUT_SECONDS = 60.0
"""Seconds a client waits for a write (kube-apiserver's --request-timeout); it is finished all the same."""
TIMEOUT_CHECK_SECONDS = 5.0
"""Seconds between looks at who is late: cheaper than a timer for every request."""
TIMEOUT_MESSAGE = (
    "Timeout: request did not complete within the allotted timeout, but may still be processing the request"
)
UNIDENTIFIED_BODY_LIMIT = 64 * 1024
"""Bytes of a body that are read before it is known who sends it."""
UNIDENTIFIED_TARGET_LIMIT = 8 * 1024
"""Bytes of a URL that are parsed before that: its parameters take thirty times their size."""
READ_METHODS = frozenset({"GET", "HEAD"})


class Connection(asyncio.Protocol):
    """One HTTP/1.1 connection; requests are answered one after the other."""

    __slots__ = (
        "_block", "_buffer", "_certificate", "_headers", "_misses", "_needed", "_owner", "_repetition", "_room", "_since",
        "_task", "_unsent", "_uploader", "_user", "_writing", "transport",
    )  # fmt: skip

    def __init__(self, owner: "ConnectionManager") -> None:
        self._owner = owner
        self._buffer = bytearray()
        self._needed = 0
        """Bytes of the buffer that make the request whole; 0: unknown."""
        self._block = b""
        self._headers: dict[str, str] | None = {}
        """What `_block`, the last request's, says: most clients send the same again and again."""
        self._task: asyncio.Task[None] | None = None
        self._writing = False
        self._room: asyncio.Future[None] | None = None
        self._since = owner.loop.time()
        self._uploader = ""
        """Who sends the large body that is being received; "" without one."""
        self._user = ""
        """Who sent the last request."""
        self._repetition: Repetition | None = None
        self._misses = 0
        """Requests since the last one that was a repetition."""
        self._unsent: bytes | None = None
        """The answer to a repetition, until the end of the event loop's turn."""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Keep the transport and the client's certificate."""
        self.transport = cast("asyncio.Transport", transport)
        self._certificate = transport.get_extra_info("peercert")
        if (sock := transport.get_extra_info("socket")) is not None and sock.family != socket.AF_UNIX:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        self._owner.add(self)

    def connection_lost(self, exc: Exception | None) -> None:  # noqa: ARG002 - the protocol's
        """Cancel a read; a write goes on to its end."""
        self._owner.remove(self)
        self._end_upload()
        if self._task is not None:
            if self._writing:
                self._owner.keep(self._task)
            else:
                self._task.cancel()
        self.resume_writing()

    def data_received(self, data: bytes) -> None:
        """Buffer bytes; handle the request when it is complete."""
        if self._unsent:
            self._flush()
        if self._task is None and not self._buffer:
            if not self._repeat(data):
                self._begin(data)
            return
        self._buffer += data
        if self._task is not None:
            if len(self._buffer) > PIPELINE_LIMIT:
                self.transport.pause_reading()
            return
        self._since = self._owner.loop.time()
        if len(self._buffer) >= self._needed:
            self._again()

    def _repeat(self, data: bytes) -> bool:
        """Answer at once if the request repeats the last one."""
        if self._repetition is None or self._room is not None:
            return False
        self._unsent = self._repetition.answer(data, self._owner.loop.time())
        if self._unsent:
            self._misses = 0
            self._owner.loop.call_soon(self._flush)  # With the others, as in `_send`.
        return bool(self._unsent)

    def _flush(self) -> None:
        answer, self._unsent = self._unsent, None
        if answer and not self.transport.is_closing():
            self.transport.write(answer)

    def _again(self) -> None:
        data = bytes(self._buffer)
        self._buffer.clear()
        self._begin(data)

    def _begin(self, data: bytes) -> None:
        # Empty lines before a request are no head that has ended (RFC 9112 §2.2).
        data = data.lstrip(b"\r\n")
        head, whole, body = data.partition(b"\r\n\r\n")
        if not whole or len(head) > HEAD_LIMIT:
            self._wait(data, 0) if len(head) <= HEAD_LIMIT else self._refuse_head()
            return
        line, _, block = head.partition(b"\r\n")
        if block != self._block:
            self._block, self._headers = block, parse_headers(block)
        asked = REQUEST_LINE.fullmatch(line) if len(line) <= UNIDENTIFIED_TARGET_LIMIT else None
        headers = self._headers
        if len(block) > CACHED_HEADER_BYTES:
            self._block, self._headers = b"", {}
        if asked is None or headers is None or not 0 <= (length := content_length(headers)) <= BODY_LIMIT:
            self._hand_over(data)
            return
        method = asked[1].decode()
        path, query = parse_target(asked[2].decode())
        if not self._owner.desk.plain(method, path):
            self._hand_over(data)
            return
        if len(body) < length:
            self._wait(data, len(data) - len(body) + length)
            if length > UNIDENTIFIED_BODY_LIMIT and not self._uploader:
                sent = RawRequest(method, path, query, headers, self._certificate)
                self._writing = False
                self.transport.pause_reading()
                self._task = self._owner.loop.create_task(self._accept_upload(sent))
            return
        self._end_upload()
        if len(body) > length:
            self._buffer += body[length:]
            body = body[:length]
            if len(self._buffer) > PIPELINE_LIMIT:
                self.transport.pause_reading()
        self._start(RawRequest(method, path, query, headers, self._certificate, body), head)

    def _start(self, sent: RawRequest, head: bytes) -> None:
        now = self._owner.loop.time()
        self._misses += 1
        # Preparing for repetitions pays only with a client that asks in quick succession.
        pays = now - self._since < REPEAT_SECONDS and is_worth_preparing(self._misses)
        may_repeat = pays and len(head) <= CACHED_HEADER_BYTES and not sent.body
        self._since, self._writing, self._repetition = now, sent.method not in READ_METHODS, None
        serving = self._serve(sent, head if may_repeat else b"")
        self._task = self._owner.newest = self._owner.loop.create_task(serving)

    def _refuse_head(self) -> None:
        self.transport.write(self._owner.heads.of(431, [("Connection", "close")], 0))
        self.transport.close()

    def _wait(self, data: bytes, needed: int) -> None:
        """Wait for the rest of a request."""
        self._buffer += data
        self._needed = needed

    async def _accept_upload(self, sent: RawRequest) -> None:
        """Read on if it is known who sends a large body, and if they do not send many at once; else refuse and close."""
        user = await self._owner.desk.authenticate(sent)
        refusal = user if isinstance(user, Response) else self._refuse_upload(user)
        self._task = None
        if refusal is not None:
            self.transport.write(self._owner.heads.whole(refusal))
            self.transport.close()
            return
        self._since = self._owner.loop.time()
        self.transport.resume_reading()

    def _refuse_upload(self, user: User) -> Response | None:
        """Return the response to a user who may not send a large body now."""
        if user.name == ANONYMOUS.name:
            message = f"Request entity too large: limit is {UNIDENTIFIED_BODY_LIMIT} without credentials"
            return failure(RequestEntityTooLarge(message))
        refusal = self._owner.uploads.begin(user.name)
        if refusal is None:
            self._uploader = user.name
            self._owner.limits.authenticated(self.transport, user)
        return refusal

    def _end_upload(self) -> None:
        if self._uploader:
            self._owner.uploads.end(self._uploader)
            self._uploader = ""

    def _hand_over(self, data: bytes) -> None:
        """Pass the connection on to aiohttp, with the bytes received so far."""
        self._owner.remove(self)
        other = self._owner.full()
        self.transport.set_protocol(other)
        other.connection_made(self.transport)
        other.data_received(data)

    async def _serve(self, sent: RawRequest, head: bytes) -> None:
        try:
            response = await self._respond(sent, head)
            if response.events is None:
                await self._send(response, sent.headers)
            else:
                await self._follow(response, response.events, sent)
        except Exception:
            # Nobody waits for this task.
            log.exception("%s %s", sent.method, sent.path)
            abort(self.transport)
        if self._room is not None:
            # Who does not read answers gets no more of them.
            del sent
            self._writing = False
            await self._room
        self._task = None
        self._since = self._owner.loop.time()
        if self._buffer and not self.transport.is_closing():
            if len(self._buffer) > PIPELINE_LIMIT:
                self.transport.resume_reading()
            self._again()

    async def _respond(self, sent: RawRequest, head: bytes) -> Response:
        """Return the response; with the `head` of the request, prepare for its repetitions."""
        desk = self._owner.desk
        writes = desk.writes
        user = await desk.authenticate(sent)
        if isinstance(user, Response):
            return user
        if user.name != self._user:
            self._user = user.name
            self._owner.limits.authenticated(self.transport, user)
        response = await desk.respond(sent, user)
        if head and response.code == 200 and desk.writes == writes and (get := desk.repeated(sent, user)):
            self._repetition = Repetition.of(
                head + b"\r\n\r\n",
                get,
                head=self._owner.heads.up_to_length(response),
                until=self._since + REPEAT_SECONDS,
            )
        return response

    async def _send(self, response: Response, asked: Mapping[str, str]) -> None:
        if not self._writing and self._owner.newest is not self._task:
            # Reads that came together are answered first and sent then: TLS and the kernel empty the processor's caches.
            await asyncio.sleep(0)
        if self.transport.is_closing():
            return
        heads = self._owner.heads
        if (length := response.length) <= WRITE_BYTES:
            self.transport.write(heads.whole(response))
            return
        headers, length = await compressed_headers(response, asked, length=length)
        self.transport.write(heads.of(response.code, headers, length))
        async for piece in pieces_of(response, length):
            if self._room is not None:
                await self._room
            if not self.transport.is_closing():
                self.transport.write(piece)

    async def _follow(self, response: Response, events: Events, sent: RawRequest) -> None:
        self.transport.write(self._owner.heads.of(response.code, entity_headers(response), -1))
        await self._owner.desk.write_events(self.transport, events, sent)
        self.transport.write(b"0\r\n\r\n")

    def pause_writing(self) -> None:
        """Pause a large response: the client does not read as fast."""
        self._room = self._owner.loop.create_future()

    def resume_writing(self) -> None:
        """Resume the response."""
        room, self._room = self._room, None
        if room is not None and not room.done():
            room.set_result(None)

    @property
    def write(self) -> "asyncio.Task[None] | None":
        """The task of a write request in progress."""
        return self._task if self._writing else None

    def look(self, now: float) -> None:
        """Close an idle connection; answer Timeout to a write that takes too long."""
        if self._task is None:
            if now - self._since > IDLE_SECONDS:
                self.transport.close()
        elif self._writing and now - self._since > REQUEST_TIMEOUT_SECONDS:
            late = failure(Timeout(TIMEOUT_MESSAGE))
            self.transport.write(self._owner.heads.whole(late))
            self.transport.close()


class ConnectionManager:
    """Creates the protocol of every connection (`loop.create_server`), and closes idle ones."""

    def __init__(self, desk: RequestHandler, full: web.Server) -> None:
        self.desk = desk
        self.full = full
        """Makes protocols for what is not plain."""
        self.heads = ResponseHeaders()
        self.uploads = UploadSlots()
        self.limits = ConnectionLimits()
        self.newest: asyncio.Task[None] | None = None
        """The task of the request that came last."""
        self._plain: set[Connection] = set()
        self._unfinished: set[asyncio.Task[None]] = set()
        self._timer: asyncio.TimerHandle | None = None

    def __call__(self) -> Connection:
        """Return the protocol of a new connection."""
        return Connection(self)

    @cached_property
    def loop(self) -> asyncio.AbstractEventLoop:
        """The running event loop."""
        return asyncio.get_running_loop()

    @property
    def connections(self) -> Sequence[Any]:
        """All open connections; each has a `transport`."""
        return [*self._plain, *self.full.connections]

    def add(self, connection: Connection) -> None:
        """Track a connection."""
        self._plain.add(connection)
        if self._timer is None:
            self._timer = self.loop.call_later(TIMEOUT_CHECK_SECONDS, self._look)

    def remove(self, connection: Connection) -> None:
        """Stop tracking a connection."""
        self._plain.discard(connection)

    def keep(self, task: asyncio.Task[None]) -> None:
        """Let a write finish whose client is gone."""
        self._unfinished.add(task)
        task.add_done_callback(self._unfinished.discard)

    def _look(self) -> None:
        now = self.loop.time()
        for connection in tuple(self._plain):
            connection.look(now)
        self._timer = self.loop.call_later(TIMEOUT_CHECK_SECONDS, self._look) if self._plain else None

    async def close(self) -> None:
        """Finish the writes in progress, and close all connections."""
        writes = {write for connection in self._plain if (write := connection.write)} | self._unfinished
        if writes:
            await asyncio.wait(writes)
        for connection in tuple(self._plain):
            connection.transport.close()
        if self._timer is not None:
            self._timer.cancel()
        await self.full.shutdown(1.0)
