"""
The HTTP server: authentication, request bodies, responses and watches over connections.

Plain requests are read and answered in `plain`, all others by aiohttp's low-level server (HTTP/1.1).
Watches are written as chunks straight to the transport: one encoded line an event; a watcher that
does not read is dropped.
"""

import asyncio
import logging
import ssl
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError
from msgspec.structs import replace
from multidict import CIMultiDict

from edgekube.api.errors import BadRequest, RequestEntityTooLarge, StatusError, Timeout, Unauthorized
from edgekube.apiserver.authn.authenticator import AuthenticatorChain, credentials_of
from edgekube.apiserver.authn.impersonation import impersonated_user, is_impersonating
from edgekube.apiserver.authn.user import ANONYMOUS, User
from edgekube.apiserver.handler import ApiHandler, failure
from edgekube.apiserver.http1.base import RawRequest
from edgekube.apiserver.http1.connection import (
    BODY_LIMIT,
    HEAD_LIMIT,
    IDLE_SECONDS,
    READ_METHODS,
    REQUEST_TIMEOUT_SECONDS,
    TIMEOUT_MESSAGE,
    UNIDENTIFIED_BODY_LIMIT,
    UNIDENTIFIED_TARGET_LIMIT,
    ConnectionManager,
)
from edgekube.apiserver.http1.headers import CACHE_CONTROL, join_headers, parse_target
from edgekube.apiserver.http1.large_bodies import WRITE_BYTES, compressed_headers, drain, pieces_of
from edgekube.apiserver.http1.reauthorization import Reauthorizer, action_of
from edgekube.apiserver.http1.upgrade import requested_protocol
from edgekube.apiserver.metrics import RequestMetrics
from edgekube.apiserver.repeated_get import RepeatedGet
from edgekube.apiserver.request import Request, Response
from edgekube.apiserver.watch_stream import Events, WatchStream, close
from edgekube.lib.aio import abort
from edgekube.lib.metered_server import UNLIMITED, MeteredServer, set_allowance

log = logging.getLogger(__name__)

REQUEST_LINE_LIMIT = 256 * 1024
"""Bytes of a URL; that of an exec holds the whole command."""
ANONYMOUS_HEADERS_LIMIT = 16 * 1024
"""Bytes of a stranger's header values: refusals quote some, at twelve times their size."""
UNSENT_LIMIT = 1024 * 1024
"""Bytes a watcher may leave unread before it is dropped."""
_MALFORMED = (HttpProcessingError, web.RequestPayloadError)
"""What aiohttp raises for requests that are not HTTP, or not what their headers say."""
UNKNOWN_USER = User("")
"""The user in audit events of requests with invalid credentials."""
PEER_HEADER = ":peer"
"""Among the headers that an extra route gets: the client's IP address, whatever the client says."""
QUERY_HEADER = ":query"
"""And the query string."""

ExtraRoute = Callable[[bytes, Mapping[str, str], User | None], Awaitable[tuple[int, str, bytes]]]
"""A route of the composition root: (body, headers, user) → (code, content type, body)."""
StreamHandler = Callable[[web.BaseRequest, Request], Awaitable[web.StreamResponse | None]]
"""Serves logs, exec and the like; None: not a request of that sort."""


class HttpServer:
    """Serves the API over HTTP/1.1: simple requests by our own parser, all others by aiohttp."""

    def __init__(
        self, handler: ApiHandler, authentication: AuthenticatorChain, *, extra: Mapping[str, ExtraRoute], stream: StreamHandler,
        streamed: Callable[[str], bool], metrics: RequestMetrics,
    ) -> None:  # fmt: skip
        self._handler = handler
        self._authentication = authentication
        self._extra = extra
        self._stream = stream
        self._streamed = streamed
        self._metrics = metrics
        # A watch must end when its client goes; writes are finished all the same, see `_answer`.
        full = MeteredServer(
            self._serve,
            # The first head has come as a whole, and says who asks.
            allowance=UNLIMITED,
            request_factory=_request,
            keepalive_timeout=IDLE_SECONDS,
            access_log=None,
            logger=_protocol_log(),
            handler_cancellation=True,
            max_line_size=REQUEST_LINE_LIMIT,
            # As kube-apiserver. aiohttp would inflate even a refused body to its end, while all others wait.
            auto_decompress=False,
        )
        self.protocols = ConnectionManager(self, full)
        self.reauthorizer = Reauthorizer(authentication, handler.services.authorization)
        self._watching: set[asyncio.Transport] = set()
        self._writes: set[asyncio.Task[Response]] = set()

    async def close(self) -> None:
        """Finish the writes under way, and end all connections."""
        if self._writes:
            await asyncio.wait(self._writes)
        await self.protocols.close()

    def end_watches(self) -> None:
        """Close the connections of all watches: this server no longer hears of changes."""
        for transport in tuple(self._watching):
            abort(transport)

    def plain(self, method: str, path: str) -> bool:
        """Whether a request's response is neither a stream nor an extra route's."""
        return not self._streamed(path) and f"{method} {path}" not in self._extra

    async def authenticate(self, sent: RawRequest) -> User | Response:
        """Return who sends a request, or the response to invalid credentials."""
        try:
            return await self._user(sent)
        except StatusError as error:
            return failure(error)

    async def respond(self, sent: RawRequest, user: User) -> Response:
        """Answer a simple request."""
        return self.reauthorizer.guard(sent, await self._handler.answer(_known(sent, user)))

    @property
    def writes(self) -> int:
        """How many objects have been written so far."""
        return self._handler.services.registry.storage.caches.writes

    def repeated(self, sent: RawRequest, user: User) -> RepeatedGet | None:
        """Return the short way for requests like this one; the right to impersonate may depend on the name."""
        return None if is_impersonating(sent.headers) else RepeatedGet.of(self._handler, _known(sent, user))

    async def _serve(self, raw: web.BaseRequest) -> web.StreamResponse:
        headers, user = join_headers(raw.raw_headers), ANONYMOUS
        try:
            path, query = parse_target(raw.raw_path[:UNIDENTIFIED_TARGET_LIMIT])
            certificate = raw.transport.get_extra_info("peercert") if raw.transport else None
            sent = RawRequest(raw.method, path, query, headers, certificate)
            extra = self._extra.get(f"{raw.method} {path}")
            # Those know whom they serve: a board without any credentials reads the CA's certificate.
            public = extra is not None and not headers.get("authorization") and not certificate
            user = ANONYMOUS if public else await self._user(sent)
            self.protocols.limits.authenticated(raw.transport, user)
            sent = _with_whole_target(sent, raw.raw_path, user=user)
            if len(raw.raw_path) > UNIDENTIFIED_TARGET_LIMIT and is_impersonating(headers):
                # The rest of the target may make it another action than the one that was allowed.
                user = await self._user(sent)
            if extra is not None:
                return await self._call(extra, raw, headers, user)
            request = _known(replace(sent, body=await _body(raw, user)), user)
            with self.reauthorizer.tracking(raw.transport, sent):
                streamed = await self._stream(raw, request)
        except StatusError as error:
            return await self._send(raw, headers, failure(error), user=user)
        if streamed is not None:
            return streamed
        if requested_protocol(raw).lower() != "websocket":
            _stop_reading_stranger(raw, user)
        response = self.reauthorizer.guard(sent, await self._answer(request))
        with self.reauthorizer.tracking(raw.transport, sent):
            return await self._send(raw, headers, response, user=user)

    async def _answer(self, request: Request) -> Response:
        """Answer a request; a write is finished even when the client disconnects."""
        if request.method in READ_METHODS:
            return await self._handler.answer(request)
        task = asyncio.ensure_future(self._handler.answer(request))
        self._writes.add(task)
        task.add_done_callback(self._writes.discard)
        done, _ = await asyncio.wait((task,), timeout=REQUEST_TIMEOUT_SECONDS)
        return task.result() if done else failure(Timeout(TIMEOUT_MESSAGE))

    async def _user(self, sent: RawRequest) -> User:
        try:
            user = await self._authentication.user_of(credentials_of(sent.headers, sent.certificate))
        except Unauthorized as error:
            self._metrics.attempts["failure"] += 1
            self._handler.audit_unauthenticated(_known(sent, UNKNOWN_USER), error)
            raise
        self._metrics.attempts["success"] += 1
        if user is ANONYMOUS and sum(map(len, sent.headers.values())) > ANONYMOUS_HEADERS_LIMIT:
            raise RequestEntityTooLarge(
                f"Headers too large: limit is {ANONYMOUS_HEADERS_LIMIT} without credentials"
            )
        if not is_impersonating(sent.headers):
            return user
        return impersonated_user(
            user, sent.headers, self._handler.services.authorization, action=action_of(sent)
        )

    async def _call(
        self, extra: ExtraRoute, raw: web.BaseRequest, headers: Mapping[str, str], user: User
    ) -> web.StreamResponse:
        known = None if user.name == ANONYMOUS.name else user
        peer = (raw.remote or "::").removeprefix("::ffff:")
        sent = await _body(raw, user)
        _stop_reading_stranger(raw, user)
        code, content_type, body = await extra(
            sent, {**headers, PEER_HEADER: peer, QUERY_HEADER: raw.query_string}, known
        )
        return await self._send(
            raw, headers, Response(code=code, content_type=content_type, body=body), user=user
        )

    async def _send(
        self, raw: web.BaseRequest, headers: Mapping[str, str], response: Response, *, user: User
    ) -> web.StreamResponse:
        if response.events is not None:
            return await self._follow(raw, response.events, response.content_type)
        fields, length = await compressed_headers(response, headers, length=response.length)
        told = CIMultiDict(fields)
        if user.name == ANONYMOUS.name:
            _stop_reading_stranger(raw, user)
            told["Connection"] = "close"
        if length <= WRITE_BYTES or raw.method == "HEAD":
            return web.Response(body=response.body, status=response.code, headers=told)
        told["Content-Length"] = str(length)
        answer = web.StreamResponse(status=response.code, headers=told)
        await answer.prepare(raw)
        async for piece in pieces_of(response, length):
            await answer.write(piece)
        await answer.write_eof()
        return answer

    async def _follow(self, raw: web.BaseRequest, events: Events, content_type: str) -> web.StreamResponse:
        if requested_protocol(raw).lower() == "websocket":
            from edgekube.apiserver.http1 import websocket  # noqa: PLC0415 - for browsers only

            async with self._followed(events, raw.transport):
                return await websocket.send_events(raw, events, text="json" in content_type)
        headers = {"Content-Type": content_type, CACHE_CONTROL[0]: CACHE_CONTROL[1]}
        answer = web.StreamResponse(headers=headers)
        answer.enable_chunked_encoding()
        await answer.prepare(raw)
        if raw.transport is not None:
            await self._write_events(raw.transport, events, raw.path)
        await answer.write_eof()
        return answer

    async def write_events(self, transport: asyncio.Transport, events: Events, sent: RawRequest) -> None:
        """Write the events of a watch as chunks, until it ends or the client stops reading."""
        with self.reauthorizer.tracking(transport, sent):
            await self._write_events(transport, events, sent.path)

    async def _write_events(self, transport: asyncio.Transport, events: Events, path: str) -> None:

        def drop() -> None:
            peer = transport.get_extra_info("peername")
            log.warning("watch of %s by %s: closed, the client does not read events", path, peer)
            abort(transport)

        def write(frames: Sequence[bytes]) -> None:
            if transport.is_closing():
                return
            data = b"".join(frames)
            transport.write(b"%x\r\n%b\r\n" % (len(data), data))
            if transport.get_write_buffer_size() > UNSENT_LIMIT:
                drop()

        async with self._followed(events, transport):
            if isinstance(events, WatchStream):
                events.deliver_to(write)
            async for batch in events:
                write([event.frame for event in batch])
                # Initial events are there all at once, however slow the link is.
                if not await drain(transport):
                    drop()
                if transport.is_closing():
                    return

    @asynccontextmanager
    async def _followed(self, events: Events, transport: asyncio.Transport | None) -> AsyncIterator[None]:
        self._metrics.watchers += 1
        if transport is not None:
            self._watching.add(transport)
        try:
            yield
        finally:
            self._metrics.watchers -= 1
            self._watching -= {transport}
            await close(events)


def _with_whole_target(sent: RawRequest, target: str, *, user: User) -> RawRequest:
    """Return the request with all of a long URL; raises RequestEntityTooLarge for a stranger's."""
    if len(target) <= UNIDENTIFIED_TARGET_LIMIT:
        return sent
    if user.name == ANONYMOUS.name:
        raise RequestEntityTooLarge(f"URL too long: limit is {UNIDENTIFIED_TARGET_LIMIT} without credentials")
    path, query = parse_target(target)
    return replace(sent, path=path, query=query)


def _stop_reading_stranger(raw: web.BaseRequest, user: User) -> None:
    """Make an anonymous request the last of its connection: aiohttp would queue dozens more, of megabytes each."""
    if user.name == ANONYMOUS.name:
        raw.protocol.close()


def _protocol_log() -> logging.Logger:
    """Return aiohttp's log without malformed requests, each with a traceback: strangers could fill the disk with them."""
    protocol = logging.getLogger(f"{__name__}.protocol")
    protocol.addFilter(_is_our_fault)
    return protocol


def _is_our_fault(record: logging.LogRecord) -> bool:
    return not (record.exc_info and isinstance(record.exc_info[1], _MALFORMED))


def _known(sent: RawRequest, user: User) -> Request:
    """Return the request with its authenticated user."""
    return Request(
        method=sent.method, path=sent.path, user=user, query=sent.query, headers=sent.headers, body=sent.body
    )


def _request(message: Any, payload: Any, protocol: Any, writer: Any, task: Any) -> web.BaseRequest:
    return web.BaseRequest(
        message, payload, protocol, writer, task, asyncio.get_running_loop(), client_max_size=BODY_LIMIT
    )


async def _body(raw: web.BaseRequest, user: User) -> bytes:
    if not raw.body_exists:
        return b""
    if raw.headers.get("Expect", "").lower() == "100-continue" and raw.transport is not None:
        # curl waits for this before it sends a large body (RFC 9110 §10.1.1).
        raw.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    limit = UNIDENTIFIED_BODY_LIMIT if user.name == ANONYMOUS.name else BODY_LIMIT
    if user.name == ANONYMOUS.name:
        set_allowance(raw, HEAD_LIMIT)  # Trailers are not of the body.
    body = bytearray()
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_SECONDS):
            async for chunk in raw.content.iter_any():
                body += chunk
                if len(body) > limit:
                    raise RequestEntityTooLarge(f"Request entity too large: limit is {limit}")
    except TimeoutError as error:
        raise Timeout("Timeout: the request's body did not arrive in time") from error
    except web.RequestPayloadError as error:
        raise BadRequest("the request's body is not encoded as its headers say") from error
    return bytes(body)


def listen_context(certificate: str, key: str, *, authority: str = "") -> ssl.SSLContext:
    """Return a server's TLS context from PEM files; client certificates of `authority` are welcome, not required."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_2
    context.load_cert_chain(certificate, key)
    if authority:
        context.load_verify_locations(authority)
        context.verify_mode = ssl.CERT_OPTIONAL
    return context
