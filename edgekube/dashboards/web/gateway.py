"""
PageGateway: serves the page's files to anybody, and the API to who has signed in.

A session's secret is in two halves. One is an HttpOnly cookie, which scripts cannot read. The other the page keeps
and sends as a header: other sites cannot send it, and other ports of the host, which get the cookie, never see it.
"""

import asyncio
import logging
import secrets
from collections import Counter
from collections.abc import Callable, Mapping
from typing import Protocol

from aiohttp import web

from edgekube.client.kubeconfig import ClientConfig
from edgekube.dashboards.web.files import SECURITY_HEADERS, load_files
from edgekube.dashboards.web.upstream import (
    ANSWER_SECONDS,
    BEAT_SECONDS,
    UNREACHABLE,
    ApiUpstream,
    is_allowed,
)
from edgekube.lib.aio import drop
from edgekube.lib.net.metered_server import UNLIMITED, MeteredServer, renew_allowance

KEY_HEADER = "X-Edgekube-Key"
CODE_HEADER = "X-Edgekube-Code"
SESSION_SECONDS = 12 * 3600
MAX_WATCHES = 8
MAX_REQUESTS_PER_SESSION = 32


class Sessions(Protocol):
    """Who has signed in."""

    async def sign_in(self, code: str, secret: str) -> bool:
        """Use up the code of a link and begin the session of `secret`; False when the code is not good."""
        ...

    def user_of(self, secret: str) -> ClientConfig | None:
        """Return as whom a session calls the API."""
        ...


class PageGateway:
    """`facts` are told to a page that signs in; `authenticated(request, user)` is called for each known request."""

    def __init__(
        self,
        upstream: ApiUpstream,
        sessions: Sessions,
        *,
        facts: Mapping[str, str],
        port: int,
        authenticated: Callable[[web.BaseRequest, ClientConfig], None] = lambda _request, _user: None,
    ) -> None:
        self._upstream = upstream
        self._sessions = sessions
        self._facts = facts
        self._authenticated = authenticated
        self._cookie = f"edgekube-{port}"
        self._files = load_files()
        self._under_way: Counter[str] = Counter()
        # aiohttp logs each malformed request: strangers could fill the disk.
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
        if (request.method, request.path) == ("POST", "/session"):
            return await self._sign_in(request)
        secret = f"{request.cookies.get(self._cookie)}.{request.headers.get(KEY_HEADER)}"
        user = self._sessions.user_of(secret) if secret.isascii() else None
        if user is None:
            return _refusal(401, "sign in with a link: edgekube dashboard")
        self._authenticated(request, user)
        renew_allowance(request, UNLIMITED)
        if self._under_way[secret] >= MAX_REQUESTS_PER_SESSION:
            return _refusal(429, "too many requests of this session")
        self._under_way[secret] += 1
        task = asyncio.create_task(self._call(request, user))
        try:
            # Watches and logs end with their session.
            while not task.done() and self._sessions.user_of(secret):
                await asyncio.wait((task,), timeout=BEAT_SECONDS)
            return task.result() if task.done() else _broken(request)
        finally:
            self._under_way -= Counter((secret,))
            await drop(task)

    async def _call(self, request: web.BaseRequest, user: ClientConfig) -> web.StreamResponse:
        targets = request.query.getall("of", ())
        try:
            if (
                request.path == "/watch"
                and len(targets) <= MAX_WATCHES
                and all(is_allowed("GET", each) for each in targets)
            ):
                return await self._upstream.watch(request, user, targets=targets)
            if not is_allowed(request.method, request.raw_path):
                return _refusal(403, "the dashboard does not make this request")
            async with asyncio.timeout(ANSWER_SECONDS):
                body = await request.read()
            return await self._upstream.forward(request, user, body=body)
        except UNREACHABLE:
            return _broken(request)

    async def _sign_in(self, request: web.BaseRequest) -> web.Response:
        code = request.headers.get(CODE_HEADER, "")
        cookie = secrets.token_hex(16)
        key = secrets.token_hex(16)
        if not (code.isascii() and await self._sessions.sign_in(code, f"{cookie}.{key}")):
            return _refusal(401, "the link was used already, or is too old")
        response = web.json_response({**self._facts, "key": key}, headers=SECURITY_HEADERS)
        lifetime = SESSION_SECONDS if request.secure else None
        response.set_cookie(
            self._cookie, cookie, max_age=lifetime, httponly=True, secure=request.secure, samesite="Strict"
        )
        return response


def _broken(request: web.BaseRequest) -> web.Response:
    """Return that there is no answer; one that has begun can only be cut off."""
    if request.writer.output_size and request.transport is not None:
        request.transport.abort()
    return _refusal(502, "the API server does not answer")


def _refusal(code: int, message: str) -> web.Response:
    return web.json_response({"code": code, "message": message}, status=code, headers=SECURITY_HEADERS)
