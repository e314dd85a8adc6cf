"""Serve the web page's static files to everyone, and proxy API requests for signed-in users.

A session's secret has two halves. One is an HttpOnly cookie, which scripts cannot read. The page stores the
other half and sends it as a header. Other sites cannot send this header. Servers on other ports of the same
host receive the cookie, but never the header. Browsers also mark each request that another origin has caused,
and the gateway refuses those.
"""

import asyncio
import logging
import secrets
import time
from collections import Counter
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Protocol

from aiohttp import web

from edgekube.api.errors import BadRequest, Forbidden, StatusError, TooManyRequests, Unauthorized
from edgekube.client.kubeconfig import ClientConfig
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.net.metered_server import UNLIMITED, MeteredServer, end_backpressure, renew_allowance
from edgekube.lib.tasks import time_limit
from edgekube.server.dashboards.web.actions import run_action
from edgekube.server.dashboards.web.files import SECURITY_HEADERS, load_files
from edgekube.server.dashboards.web.upstream import (
    HEARTBEAT_SECONDS,
    RESPONSE_TIMEOUT_SECONDS,
    UNREACHABLE,
    ApiUpstream,
    is_allowed,
)

KEY_HEADER = "X-Edgekube-Key"
CODE_HEADER = "X-Edgekube-Code"
SESSION_SECONDS = 12 * 3600
MAX_WATCHES = 12
MAX_REQUESTS_PER_SESSION = 32

AuditCallback = Callable[[web.BaseRequest, ClientConfig | None, StatusError | None], None]
"""Takes a request, its user (None if not signed in) and the reason for its refusal (None if it succeeded)."""
AdmitCallback = Callable[[web.BaseRequest, ClientConfig, int], AbstractContextManager[None]]
"""Takes a request, its user and the number of connections that it opens to the API server.

The request is served inside the returned context manager, which raises TooManyRequests to refuse it.
"""


class Sessions(Protocol):
    """The interface of a store for the web page's one-time sign-in codes and sessions."""

    async def sign_in(self, code: str, secret: str) -> bool:
        """Redeem a one-time sign-in code and start a session that `secret` identifies.

        Return False if the code is invalid.
        """
        ...

    async def user_of(self, secret: str) -> ClientConfig | None:
        """Return the API credentials of a session, or None if the session is not valid."""
        ...


class PageGateway:
    """The HTTP handler that serves the dashboard web page and proxies its API requests."""

    def __init__(
        self,
        upstream: ApiUpstream,
        sessions: Sessions,
        *,
        facts: Mapping[str, str],
        port: int,
        admit: AdmitCallback = lambda _request, _user, _connections: nullcontext(),
        audit: AuditCallback = lambda _request, _user, _error: None,
    ) -> None:
        """Create the HTTP handler that serves the web page and proxies its API requests.

        Args:
            upstream: The connection to the API server.
            sessions: The store for sign-in codes and sessions.
            facts: Values that are sent to the browser after the user signs in.
            port: The port on which the page is served. The name of the session cookie contains it.
            admit: Applies the server's resource limits to each authenticated request.
            audit: Records sign-ins and refused requests, which do not reach the API server.
        """
        self._upstream = upstream
        self._sessions = sessions
        self._facts = facts
        self._admit = admit
        self._audit = audit
        self._cookie = f"edgekube-{port}"
        self._files = load_files()
        self._in_flight: Counter[str] = Counter()
        # aiohttp logs each malformed request, which would let unauthenticated clients fill the disk.
        quiet = logging.getLogger(f"{__name__}.protocol")
        quiet.setLevel(logging.DEBUG if logging.root.isEnabledFor(logging.DEBUG) else logging.CRITICAL)
        self.protocols = MeteredServer(
            self._serve,
            access_log=None,
            logger=quiet,
            handler_cancellation=True,
            keepalive_timeout=75,
            auto_decompress=False,
        )

    async def _serve(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.method in {"GET", "HEAD"} and request.path in self._files:
            return self._files[request.path].answer(request)
        if request.headers.get("Sec-Fetch-Site", "same-origin") != "same-origin":
            return self._refuse(
                request, None, error=Unauthorized("only the dashboard's own page may send this request")
            )
        if (request.method, request.path) == ("POST", "/session"):
            return await self._sign_in(request)
        secret = f"{request.cookies.get(self._cookie)}.{request.headers.get(KEY_HEADER)}"
        user = await self._sessions.user_of(secret) if secret.isascii() else None
        if user is None:
            return self._refuse(
                request,
                None,
                error=Unauthorized("not signed in: run edgekube dashboard to get a sign-in link"),
            )
        try:
            with self._admit(request, user, 1 + min(len(request.query.getall("of", ())), MAX_WATCHES)):
                return await self._serve_session(request, user, secret=secret)
        except TooManyRequests as error:
            end_backpressure(request, discard=True)
            response = _error_response(error.code, error.message)
            response.force_close()
            return response

    async def _serve_session(
        self, request: web.BaseRequest, user: ClientConfig, *, secret: str
    ) -> web.StreamResponse:
        renew_allowance(request, UNLIMITED)
        if self._in_flight[secret] >= MAX_REQUESTS_PER_SESSION:
            return _error_response(
                429, "this session has too many concurrent requests to the dashboard. Try again in a moment"
            )
        self._in_flight[secret] += 1
        task = asyncio.create_task(self._call(request, user))
        try:
            # Stop watches and log streams when their session expires.
            while not task.done() and await self._sessions.user_of(secret):
                await asyncio.wait((task,), timeout=HEARTBEAT_SECONDS)
            return task.result() if task.done() else _bad_gateway(request)
        finally:
            self._in_flight -= Counter((secret,))
            await cancel_and_wait(task)

    async def _call(self, request: web.BaseRequest, user: ClientConfig) -> web.StreamResponse:
        targets = request.query.getall("of", ())
        try:
            if (
                request.path == "/watch"
                and len(targets) <= MAX_WATCHES
                and all(is_allowed("GET", each) for each in targets)
            ):
                return await self._upstream.watch(request, user, targets=targets)
            is_action = (request.method, request.raw_path) == ("POST", "/action")
            if not is_action and not is_allowed(request.method, request.raw_path):
                return self._refuse(
                    request, user, error=Forbidden("this request is not allowed through the dashboard")
                )
            async with time_limit(RESPONSE_TIMEOUT_SECONDS):
                body = await request.read()
            if is_action:
                return await self._act(request, user, body=body)
            return await self._upstream.forward(request, user, body=body)
        except UNREACHABLE:
            return _bad_gateway(request)

    async def _act(self, request: web.BaseRequest, user: ClientConfig, *, body: bytes) -> web.Response:
        try:
            await run_action(body, partial(self._upstream.send, request, user), now=time.time())
        except BadRequest as error:
            return self._refuse(request, user, error=error)
        except StatusError as error:
            return _error_response(error.code, error.message)
        return web.json_response({}, headers=SECURITY_HEADERS)

    def _refuse(
        self, request: web.BaseRequest, user: ClientConfig | None, *, error: StatusError
    ) -> web.Response:
        self._audit(request, user, error)
        return _error_response(error.code, error.message)

    async def _sign_in(self, request: web.BaseRequest) -> web.Response:
        code = request.headers.get(CODE_HEADER, "")
        cookie = secrets.token_hex(16)
        key = secrets.token_hex(16)
        if not (code.isascii() and await self._sessions.sign_in(code, f"{cookie}.{key}")):
            message = (
                "the sign-in link was already used or has expired. Run edgekube dashboard to get a new link"
            )
            return self._refuse(request, None, error=Unauthorized(message))
        self._audit(request, await self._sessions.user_of(f"{cookie}.{key}"), None)
        response = web.json_response({**self._facts, "key": key}, headers=SECURITY_HEADERS)
        lifetime = SESSION_SECONDS if request.secure else None
        response.set_cookie(
            self._cookie, cookie, max_age=lifetime, httponly=True, secure=request.secure, samesite="Strict"
        )
        return response


def _bad_gateway(request: web.BaseRequest) -> web.Response:
    """Return a 502 response that reports that the API server does not respond.

    If part of another response has already been sent to the browser, also abort the connection.
    """
    if request.writer.output_size and request.transport is not None:
        request.transport.abort()
    return _error_response(502, "the API server does not respond")


def _error_response(code: int, message: str) -> web.Response:
    return web.json_response({"code": code, "message": message}, status=code, headers=SECURITY_HEADERS)
