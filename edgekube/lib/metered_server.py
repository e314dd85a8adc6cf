"""
aiohttp's low-level server, with a limit on the bytes that a connection may bring.

aiohttp limits single lines and their number: it holds 2 MB of headers or trailers a request, and 32 requests a connection.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any, cast

from aiohttp import web

from edgekube.lib.aio import abort

MAX_MESSAGE_LENGTH = 200
UNLIMITED = math.inf
STRANGERS_BYTES = 64 * 1024
"""Enough for all requests of a page that signs in."""


class MeteredServer(web.Server):
    """Ends a connection that has brought more than `allowance` bytes; other options are aiohttp's."""

    def __init__(
        self,
        handler: Callable[[web.BaseRequest], Awaitable[web.StreamResponse]],
        *,
        allowance: float = STRANGERS_BYTES,
        **options: Any,
    ) -> None:
        super().__init__(handler, **options)
        self._allowance = allowance

    def __call__(self) -> web.RequestHandler:
        """Return the protocol of a new connection."""
        connection = _MeteredConnection(self, loop=asyncio.get_running_loop(), **self._kwargs)
        connection.received, connection.allowance = 0, self._allowance
        return connection


class _MeteredConnection(web.RequestHandler):
    __slots__ = ("allowance", "received")
    allowance: float
    received: int

    def data_received(self, data: bytes) -> None:
        self.received += len(data)
        if self.received <= self.allowance:
            super().data_received(data)
        elif self.transport is not None:
            abort(self.transport)

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        if isinstance(exc, ConnectionError) and (self.transport is None or self.transport.is_closing()):
            # The client left during the answer: no fault to log, and aiohttp ends the connection quietly.
            raise ConnectionResetError
        try:
            # The parser's message quotes what it was given.
            return super().handle_error(request, status, exc, message and message[:MAX_MESSAGE_LENGTH])
        finally:
            _release_frames(exc)

    def connection_lost(self, exc: BaseException | None) -> None:
        if self._task_handler is not None:
            self._task_handler.add_done_callback(_release_cancellation)
        super().connection_lost(exc)
        for message, _payload in self._messages:
            _release_frames(getattr(message, "exc", None))


def _release_frames(error: BaseException | None) -> None:
    """Break the cycle of a parser's error and its frames, which hold a megabyte until the collector comes by."""
    if error is not None:
        error.__traceback__ = error.__cause__ = error.__context__ = None


def _release_cancellation(task: "asyncio.Task[None]") -> None:
    """Likewise for a cancelled task, which keeps its CancelledError until somebody asks."""
    with suppress(asyncio.CancelledError):
        task.result()


def set_allowance(request: web.BaseRequest, allowance: float) -> None:
    """Set the bytes that a request's connection may bring in all; it ends if they have come already."""
    connection = cast("_MeteredConnection", request.protocol)
    connection.allowance = allowance
    if connection.received > allowance and connection.transport is not None:
        abort(connection.transport)
