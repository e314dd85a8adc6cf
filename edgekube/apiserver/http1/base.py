"""Between a connection and the server: a parsed request, and what answers it."""

import asyncio
from collections.abc import Mapping
from typing import Any, Protocol

import msgspec

from edgekube.apiserver.authn.user import User
from edgekube.apiserver.repeated_get import RepeatedGet
from edgekube.apiserver.request import Response
from edgekube.apiserver.watch_stream import Events


class RawRequest(msgspec.Struct, frozen=True, gc=False):
    """A parsed request before authentication."""

    method: str
    path: str
    query: Mapping[str, str]
    headers: Mapping[str, str]
    certificate: Mapping[str, Any] | None
    body: bytes = b""


class RequestHandler(Protocol):
    """What answers the requests of a connection."""

    def plain(self, method: str, path: str) -> bool:
        """Whether a request's response is neither a stream nor an upgrade."""
        ...

    async def authenticate(self, sent: RawRequest) -> User | Response:
        """Return the user who sends these headers, or the response that refuses them."""
        ...

    async def respond(self, sent: RawRequest, user: User) -> Response:
        """Return the response, also of an error."""
        ...

    @property
    def writes(self) -> int:
        """How many objects have been written so far."""
        ...

    def repeated(self, sent: RawRequest, user: User) -> RepeatedGet | None:
        """Return the short way for requests like one that has just succeeded; None if there is none."""
        ...

    async def write_events(self, transport: asyncio.Transport, events: Events, sent: RawRequest) -> None:
        """Write the events of a watch, as chunks."""
        ...
