"""Defines API requests and responses independently of the HTTP server."""

from collections.abc import AsyncIterator, Mapping, Sequence
from typing import Any, Protocol

import msgspec

from edgekube.apiserver.base.user import User
from edgekube.client.base import RawWatchEvent

JSON = "application/json"
REPEATABLE_PARAMETER = "exclude"
"""The only query parameter that may be repeated. It names the checks that a health endpoint skips."""


class SharedFrame(Protocol):
    """A watch event that is encoded once for all of its watchers."""

    @property
    def frame(self) -> bytes:
        """The watch event as one line of JSON."""
        ...


class Event(RawWatchEvent, frozen=True, gc=False):
    """One event of a watch. `raw` is the object in JSON."""

    line: bytes | SharedFrame | None = None
    """The encoded event or its source. None means that it is encoded on demand."""
    source_bytes: int = 0
    """The size of the object from which the event was made. It stays in memory until the event is sent."""

    def converted(self, tree: object) -> "Event":
        """Return this event with another form of its object, such as a table row."""
        return Event(self.type, msgspec.json.encode(tree), None, self.source_bytes)

    @property
    def frame(self) -> bytes:
        """The watch event as bytes for an HTTP client.

        By default, this is `{"type":…,"object":…}` and a line feed.
        """
        if isinstance(self.line, bytes):
            return self.line
        if self.line is not None:
            return self.line.frame
        return b'{"type":"%b","object":%b}\n' % (self.type.encode(), self.raw)


Events = AsyncIterator[Sequence[Event]]
"""The events of a watch, in batches."""


class Request(msgspec.Struct, frozen=True, kw_only=True):
    """An API request from an authenticated user.

    Header names are lowercase. If a query parameter is repeated, the first value is used.
    """

    method: str
    path: str
    user: User
    """The user that the request acts as. Under impersonation, this is the impersonated user."""
    impersonator: User | None = None
    """The authenticated user if the request impersonates another user, and None otherwise."""
    peer: str = ""
    """The IP address at the other end of the connection, or "" for a request from this process."""
    certificate: Mapping[str, Any] | None = None
    """The client certificate in the format of `ssl.SSLSocket.getpeercert`, if there is one."""
    target: str = ""
    """The path and query as the client sent them, or "" for a request that did not arrive over HTTP."""
    query: Mapping[str, str] = msgspec.field(default_factory=dict)
    headers: Mapping[str, str] = msgspec.field(default_factory=dict)
    body: bytes = b""
    warnings: list[str] = msgspec.field(default_factory=list)
    """The warnings for the client, which it also receives if the request fails."""
    audit_annotations: dict[str, str] = msgspec.field(default_factory=dict)
    """The annotations to add to the audit event of the request."""
    audit_reference: dict[str, str] = msgspec.field(default_factory=dict)
    """The name, UID and resourceVersion of the object in the body, for the audit event's `objectRef`."""
    ignores_warnings: bool = False
    """Whether the client ignores warnings."""
    is_in_process: bool = False
    """Whether the request comes from a component in this server process."""


class Response:
    """An API response, which holds either a body or the events of a watch."""

    __slots__ = ("code", "content_type", "events", "headers", "parts", "separator")

    def __init__(
        self,
        *,
        code: int = 200,
        body: bytes | Sequence[bytes] = b"",
        content_type: str = JSON,
        headers: list[tuple[str, str]] | None = None,
        events: Events | None = None,
        separator: bytes = b",",
    ) -> None:
        self.code = code
        self.parts: Sequence[bytes] = (body,) if isinstance(body, bytes) else body
        """The parts of the body.

        They are joined while sending, so a long list is never in memory as one string.
        """
        self.separator = separator
        self.content_type = content_type
        self.headers = headers or []
        self.events = events

    @property
    def body(self) -> bytes:
        """The complete response body as one byte string."""
        return self.separator.join(self.parts)

    @body.setter
    def body(self, body: bytes) -> None:
        self.parts = (body,)
        self.separator = b","

    @property
    def length(self) -> int:
        """The length of the body in bytes, for the Content-Length header."""
        parts = self.parts
        if len(parts) == 1:
            return len(parts[0])
        return sum(map(len, parts)) + (len(parts) - 1) * len(self.separator)


def truthy(value: str | None) -> bool:
    """Parse a boolean query parameter like apimachinery. None, "", "0" and "false" are false."""
    return value is not None and value.lower() not in {"", "0", "false"}
