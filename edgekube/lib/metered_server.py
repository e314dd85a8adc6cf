"""
aiohttp's low-level server, with a limit on the bytes that a connection may bring.

aiohttp limits single lines and their number: it holds 2 MB of headers or trailers a request, and 32 requests a connection.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from typing import Any, cast

from aiohttp import web

from edgekube.lib.aio import abort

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


def set_allowance(request: web.BaseRequest, allowance: float) -> None:
    """Set the bytes that a request's connection may bring in all; it ends if they have come already."""
    connection = cast("_MeteredConnection", request.protocol)
    connection.allowance = allowance
    if connection.received > allowance and connection.transport is not None:
        abort(connection.transport)
