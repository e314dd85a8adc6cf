"""Connects aiohttp's low-level server to the API handler.

Each request is authenticated before its body is read, and only the start of its URL is parsed before that. An
unauthenticated client can send only one small request per connection, so it cannot consume much memory.
"""

import asyncio
import logging
import math
import string
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from urllib.parse import quote

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError
from msgspec.structs import replace

from edgekube.api.errors import RequestEntityTooLarge, StatusError, Timeout, TooManyRequests, Unauthorized
from edgekube.apiserver.authn.authenticator import AuthenticatorChain, credentials_of
from edgekube.apiserver.authn.impersonation import impersonated_user, is_impersonating
from edgekube.apiserver.base.metrics import RequestMetrics
from edgekube.apiserver.base.offload import owner_of
from edgekube.apiserver.base.request import Events, Request, Response
from edgekube.apiserver.base.routes import Audience, Route
from edgekube.apiserver.base.user import ANONYMOUS, DASHBOARD_USER_NAME, UNKNOWN_USER, User
from edgekube.apiserver.cache.watch_stream import close
from edgekube.apiserver.endpoints.handler import ApiHandler
from edgekube.apiserver.endpoints.request_filters import REQUEST_TIMEOUT_SECONDS, failure
from edgekube.apiserver.serving import responses, websocket
from edgekube.apiserver.serving.bodies import SMALL_BODY_BYTES, BodyReader
from edgekube.apiserver.serving.connection_budget import ConnectionBudget
from edgekube.apiserver.serving.connection_limits import ConnectionLimits
from edgekube.apiserver.serving.parsing import RequestHead, join_headers, parse_target
from edgekube.apiserver.serving.reauthorization import Reauthorizer, action_of
from edgekube.lib.aio import abort
from edgekube.lib.net.metered_server import MeteredServer, end_backpressure, is_bulky, renew_allowance
from edgekube.lib.process.machine_memory import machine_memory_bytes, resident_bytes
from edgekube.lib.rate_limit import SourceBuckets, TokenBucket

MAX_HEAD_BYTES = 320 * 1024
"""The limit on a request line and its headers together, and on requests that a client sends ahead."""
MAX_REQUEST_LINE_BYTES = 256 * 1024
"""This limit is high because the URL of an exec request contains the whole command."""
MAX_HEADERS = 1024
MAX_ANONYMOUS_TARGET_BYTES = 8 * 1024
"""The part of a URL that is parsed before authentication. Parsed parameters take 30 times their size."""
MAX_PARAMETER_NAMES = 1024
"""The number of different query parameters in a longer URL. They stay in memory until the request ends."""
URL_PARTS_PER_SECOND = 20_000
"""The rate limit on the parameters and escapes in the long URLs of one user or namespace.

A URL is parsed on the event loop before flow control applies, and each part takes microseconds.
"""
URL_PARTS_BURST = 400_000
URL_BYTES_PER_PART = 8
"""A long URL counts as at least one part for this many bytes, because selectors are costly to parse too."""
MAX_ANONYMOUS_HEADER_BYTES = 16 * 1024
"""Error messages quote some header values, which can take 12 times their size."""
IDLE_TIMEOUT_SECONDS = 75.0
"""The time that a client has to send all headers of its next request."""
LINGER_SECONDS = 1.0
"""The time spent discarding the rest of a rejected body, so that the client can read the response."""
SHUTDOWN_SECONDS = 1.0
READ_METHODS = frozenset({"GET", "HEAD"})
TIMEOUT_MESSAGE = (
    "Timeout: request did not complete within the allotted timeout, but may still be processing the request"
)

StreamHandler = Callable[
    [web.BaseRequest, Request, responses.Hold], Awaitable[web.StreamResponse | Response | None]
]
"""Serves logs, exec and proxied requests. Returns None for any other request."""


class HttpServer:
    """Serves the Kubernetes API over HTTP/1.1.

    This class does not accept connections itself. The caller must create a `Listener` from the `protocols`
    and `limits` attributes. The caller must also run the `reauthorizer` attribute, which ends the requests of
    users who have lost access, and the `budget` attribute.
    """

    def __init__(
        self,
        handler: ApiHandler,
        authentication: AuthenticatorChain,
        *,
        stream: StreamHandler,
        streams_body: Callable[[str], bool],
        metrics: RequestMetrics,
    ) -> None:
        self._handler = handler
        self._authentication = authentication
        self._stream = stream
        self._streams_body = streams_body
        self._metrics = metrics
        self._bodies = BodyReader(machine_memory_bytes())
        self._url_parts = SourceBuckets(TokenBucket(URL_PARTS_PER_SECOND, URL_PARTS_BURST))
        self._watching: set[asyncio.Transport] = set()
        self._writes: set[asyncio.Task[Response]] = set()
        self._route_writes: set[asyncio.Task[Response]] = set()
        self.limits = ConnectionLimits()
        self.relayed_clients: dict[tuple[str, int], str] = {}
        """The client's real address for the source address and port of each relayed connection."""
        self.budget = ConnectionBudget(machine_memory_bytes(), resident_bytes)
        self.reauthorizer = Reauthorizer(authentication, handler.services.authorization)
        self.protocols = MeteredServer(
            self._serve,
            allowance=MAX_HEAD_BYTES,
            backpressure=True,
            on_stream_memory=self._hold_stream,
            max_line_size=MAX_REQUEST_LINE_BYTES,
            max_field_size=MAX_HEAD_BYTES,
            max_headers=MAX_HEADERS,
            keepalive_timeout=IDLE_TIMEOUT_SECONDS,
            lingering_time=LINGER_SECONDS,
            access_log=None,
            logger=_protocol_log(),
            # A watch must end when its client disconnects. Writes run in tasks that are not canceled.
            handler_cancellation=True,
            # kube-apiserver does not decompress bodies either. aiohttp would inflate even a rejected one.
            auto_decompress=False,
        )

    async def close(self) -> None:
        """Wait for the API write requests in progress to finish, then close all connections.

        The handlers of routes are canceled, because they can take minutes.
        """
        self.protocols.pre_shutdown()
        if self._writes:
            await asyncio.wait(self._writes)
        self.end_watches()
        await self.protocols.shutdown(SHUTDOWN_SECONDS)
        for task in self._route_writes:
            task.cancel()
        if self._route_writes:
            await asyncio.wait(self._route_writes)

    def end_watches(self) -> None:
        """Close the connections of all watches, for example when the datastore is unreachable."""
        for transport in tuple(self._watching):
            abort(transport)

    async def _serve(self, raw: web.BaseRequest) -> web.StreamResponse:
        try:
            with ExitStack() as slots:
                return await self._serve_request(raw, slots)
        finally:
            self.budget.hold_output(raw.protocol, 0)
            self.budget.hold_stream(raw.protocol, 0)

    def _hold_stream(self, handler: web.RequestHandler, size: int) -> None:
        self.budget.hold_stream(handler, size)

    def _hold_output(self, raw: web.BaseRequest, size: int) -> None:
        """Count unread output against the budget, unless it fits into a connection's ordinary buffers."""
        self.budget.hold_output(raw.protocol, size if size > responses.WRITE_BYTES else 0)

    async def _send_body(self, raw: web.BaseRequest, response: Response, *, user: User) -> web.StreamResponse:
        """Send an HTTP response.

        The connection is then closed if the user is anonymous, or if the request body was not received
        completely.
        """
        keep_alive = user.name != ANONYMOUS.name and raw.content.is_eof()
        if not keep_alive:
            end_backpressure(raw, discard=True)
        self._hold_output(raw, response.length)
        return await responses.send_body(raw, response, keep_alive=keep_alive)

    async def _serve_request(self, raw: web.BaseRequest, slots: ExitStack) -> web.StreamResponse:
        """Authenticate and impersonate the user of a request, and pass it to the filter chain."""
        head = self._head_of(raw, MAX_ANONYMOUS_TARGET_BYTES)
        request = head.to_request(UNKNOWN_USER)
        user = ANONYMOUS
        try:
            request = head.to_request(await self._authenticate(head))
            self.budget.admit(raw.protocol, request.user)
            if request.user is ANONYMOUS:
                _check_anonymous_size(raw, head)
            elif len(raw.raw_path) > MAX_ANONYMOUS_TARGET_BYTES:
                self._throttle_long_url(request.user, raw.raw_path)
                _check_parameter_names(raw.raw_path)
                head = self._head_of(raw, MAX_REQUEST_LINE_BYTES)
                request = head.to_request(request.user)
            request = self._impersonate(request, head)
            if request.impersonator is not None and request.impersonator.name == DASHBOARD_USER_NAME:
                # The web dashboard is exempt from the budget, but the users that it impersonates are not.
                self.budget.admit(raw.protocol, request.user)
            user = request.user
            if user.name != ANONYMOUS.name:
                self.limits.authenticated(raw.transport, user)
                renew_allowance(raw)
            elif end_backpressure(raw):
                limit = f"limit is {MAX_HEAD_BYTES} without credentials"
                raise RequestEntityTooLarge(f"Request too large: {limit}")
            request = replace(request, body=await self._read_body(raw, head, user=user, slots=slots))
        except StatusError as error:
            return await self._send_body(raw, self._handler.filters.reject(request, error), user=user)
        if (route := self._handler.routes.find(head.method, head.path)) is not None:
            return await self._send_body(raw, await self._answer_route(route, request, slots), user=user)
        with self.reauthorizer.tracking(raw.transport, head, expires=user.expires):
            return await self._serve_api(raw, head, request=request, slots=slots)

    def _head_of(self, raw: web.BaseRequest, limit: int) -> RequestHead:
        """Parse a request's head. A relayed client's real address replaces any that the client has sent."""
        head = head_of(raw, limit)
        peer = raw.get_extra_info("peername") if self.relayed_clients else None
        if isinstance(peer, tuple) and (client := self.relayed_clients.get((head.peer, peer[1]))):
            return replace(head, headers={**head.headers, "x-forwarded-for": client, "x-real-ip": client})
        return head

    def _throttle_long_url(self, user: User, target: str) -> None:
        """Count the cost of parsing a long URL. Raise TooManyRequests if the user has reached its limit."""
        owner = owner_of(user)
        if not self._url_parts.take(owner, time.monotonic()):
            raise TooManyRequests(f"{owner} has sent too many long URLs. Retry later", retry_after=5)
        parts = target.count("&") + target.count("%")
        self._url_parts.charge(owner, max(parts, len(target) // URL_BYTES_PER_PART))

    async def _authenticate(self, head: RequestHead) -> User:
        has_credentials = head.certificate or head.headers.get("authorization")
        route = self._handler.routes.find(head.method, head.path)
        if not has_credentials and route is not None and route.allow is Audience.EVERYONE:
            return ANONYMOUS
        try:
            user = await self._authentication.user_of(credentials_of(head.headers, head.certificate))
        except Unauthorized:
            self._metrics.attempts["failure"] += 1
            raise
        self._metrics.attempts["success"] += 1
        if head.certificate and not head.headers.get("authorization") and math.isfinite(user.expires):
            self._metrics.certificate_lifetimes.observe(user.expires - time.time())
        return user

    async def _read_body(
        self, raw: web.BaseRequest, head: RequestHead, *, user: User, slots: ExitStack
    ) -> bytes:
        """Read the body of a request. Raise Unauthorized if its credential ended in the meantime.

        Otherwise, a client could hold back the last byte, and use its credential for a minute after the end.
        """
        is_large = (raw.content_length or 0) > SMALL_BODY_BYTES
        if is_large and user.name != ANONYMOUS.name and not is_bulky(raw) and self._streams_body(head.path):
            return b""
        must_wait = not raw.content.is_eof()
        body = await self._bodies.read(raw, user, slots=slots)
        if must_wait and user is not ANONYMOUS and await self.reauthorizer.user_of(head) != user:
            raise Unauthorized("Unauthorized")
        return body

    def _impersonate(self, request: Request, head: RequestHead) -> Request:
        """Apply the Impersonate-* headers of a request. Raise Forbidden if its user lacks the permission."""
        if not is_impersonating(head.headers):
            return request
        authorization = self._handler.services.authorization
        user = impersonated_user(request.user, head.headers, authorization, action=action_of(head))
        return request if user is request.user else replace(request, user=user, impersonator=request.user)

    async def _serve_api(
        self, raw: web.BaseRequest, head: RequestHead, *, request: Request, slots: ExitStack
    ) -> web.StreamResponse:
        response = await self._stream(raw, request, partial(self._hold_output, raw))
        if isinstance(response, web.StreamResponse):
            return response
        response = response or self.reauthorizer.guard(head, await self._answer(request, slots))
        if response.events is None:
            return await self._send_body(raw, response, user=request.user)
        return await self._send_watch(raw, response, events=response.events)

    async def _answer(self, request: Request, slots: ExitStack) -> Response:
        if request.method in READ_METHODS:
            return await self._handler.answer(request)
        return await self._write(request, slots, tasks=self._writes, timeout_seconds=REQUEST_TIMEOUT_SECONDS)

    async def _answer_route(self, route: Route, request: Request, slots: ExitStack) -> Response:
        if request.method in READ_METHODS or route.is_cancelable:
            return await self._handler.answer(request)
        return await self._write(request, slots, tasks=self._route_writes, timeout_seconds=None)

    async def _write(
        self,
        request: Request,
        slots: ExitStack,
        *,
        tasks: set[asyncio.Task[Response]],
        timeout_seconds: float | None,
    ) -> Response:
        """Call the API handler in a task, which is a member of `tasks` while it runs.

        The task continues even if the client disconnects or the request times out.
        The body stays in memory until it ends, so it takes over the upload slot in `slots`.
        """
        task = asyncio.create_task(self._handler.answer(request))
        tasks.add(task)
        task.add_done_callback(tasks.discard)
        try:
            done, _ = await asyncio.wait((task,), timeout=timeout_seconds)
        finally:
            if not task.done():
                kept = slots.pop_all()
                task.add_done_callback(lambda _: kept.close())
        return task.result() if done else failure(Timeout(TIMEOUT_MESSAGE))

    async def _send_watch(
        self, raw: web.BaseRequest, response: Response, *, events: Events
    ) -> web.StreamResponse:
        transport = raw.transport
        self._metrics.watchers += 1
        if transport is not None:
            self._watching.add(transport)
        hold = partial(self._hold_output, raw)
        try:
            if websocket.is_websocket(raw):
                is_text = "json" in response.content_type
                return await websocket.send_events(raw, events, text=is_text, hold=hold)
            return await responses.send_events(raw, response, events=events, hold=hold)
        finally:
            self._metrics.watchers -= 1
            self._watching -= {transport}
            await close(events)


def head_of(raw: web.BaseRequest, limit: int = MAX_ANONYMOUS_TARGET_BYTES) -> RequestHead:
    """Parse the headers of a request and the first `limit` characters of its URL."""
    target = raw.raw_path[:limit]
    if not target.isascii():
        # aiohttp represents invalid UTF-8 with surrogates, which an audit event could not contain.
        target = quote(target, safe=string.punctuation, errors="surrogateescape")
    path, query = parse_target(target)
    return RequestHead(
        raw.method,
        path,
        query,
        join_headers(raw.raw_headers),
        raw.get_extra_info("peercert"),
        peer=(raw.remote or "::").removeprefix("::ffff:"),
        target=target,
    )


def _check_anonymous_size(raw: web.BaseRequest, head: RequestHead) -> None:
    if sum(map(len, head.headers.values())) > MAX_ANONYMOUS_HEADER_BYTES:
        limit = f"limit is {MAX_ANONYMOUS_HEADER_BYTES} without credentials"
        raise RequestEntityTooLarge(f"Headers too large: {limit}")
    if len(raw.raw_path) > MAX_ANONYMOUS_TARGET_BYTES:
        limit = f"limit is {MAX_ANONYMOUS_TARGET_BYTES} without credentials"
        raise RequestEntityTooLarge(f"URL too long: {limit}")


def _check_parameter_names(target: str) -> None:
    # The names are not stored in a variable, because the traceback of the error would keep them in memory.
    count = len({pair.partition("=")[0] for pair in target.partition("?")[2].split("&")})
    if count > MAX_PARAMETER_NAMES:
        raise RequestEntityTooLarge(
            f"URL too long: limit is {MAX_PARAMETER_NAMES} different query parameters"
        )


def _protocol_log() -> logging.Logger:
    """Return a logger for aiohttp that does not log malformed requests.

    Otherwise, any host could fill the disk by sending such requests.
    """
    logger = logging.getLogger(f"{__name__}.protocol")
    logger.addFilter(_is_server_error)
    return logger


def _is_server_error(record: logging.LogRecord) -> bool:
    error = record.exc_info[1] if record.exc_info else None
    return not isinstance(error, (HttpProcessingError, web.RequestPayloadError))
