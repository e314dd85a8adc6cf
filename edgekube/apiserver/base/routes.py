"""Declares the routes that edgekube adds to the Kubernetes API, such as joining and snapshots.

A route is only a table entry. The API server authenticates, audits, impersonates and authorizes a request
before it calls the route's handler, so a handler cannot omit any of these steps.
"""

from collections.abc import Awaitable, Callable, Iterator
from dataclasses import KW_ONLY, dataclass
from enum import Enum
from typing import TypeVar

import msgspec

from edgekube.api.errors import BadRequest, Forbidden
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain, decision_annotations
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.user import ANONYMOUS, MASTERS, User
from edgekube.lib.formats.decoding import MalformedData, decode_json

T = TypeVar("T")
TOKEN_ID_ANNOTATION = "edgekube.io/join-token-id"  # noqa: S105 - the name of an annotation
"""The audit annotation with the ID of a join token that a route has verified.

The token authenticates the request, so its event is exempt from the limits on events of anonymous clients.
"""


class Audience(Enum):
    """The users who may call a route, regardless of RBAC."""

    ADMINISTRATORS = f"members of {MASTERS}"
    AUTHENTICATED = "authenticated users"
    EVERYONE = "all clients"
    """Includes clients without credentials, even if anonymous access to the Kubernetes API is disabled."""

    def includes(self, user: User) -> bool:
        """Return whether the user belongs to this audience."""
        if self is Audience.ADMINISTRATORS:
            return MASTERS in user.groups
        return self is Audience.EVERYONE or user.name != ANONYMOUS.name


@dataclass(frozen=True, slots=True)
class Route:
    """An HTTP method and path with its handler and the permission that it requires.

    A route has no timeout and needs no flow control seat. If the client disconnects, the handler of a GET is
    canceled, and any other one continues until it ends or the server stops. The bodies of a route's requests
    and responses are never written to the audit log.
    """

    method: str
    path: str
    _: KW_ONLY
    handler: Callable[[Request], Awaitable[Response]]
    """Serves an authorized request. It may raise StatusError or StoreUnavailable."""
    allow: Audience | AccessRequest
    """The users who may call the route, or the permission that the authorizers must grant."""
    is_cancelable: bool = False
    """Whether the handler is canceled if the client disconnects, whatever the method is.

    Use it for a long transfer that its user may want to stop, and for work that anonymous clients can start.
    """

    def authorize(self, request: Request, authorization: AuthorizerChain) -> None:
        """Raise Forbidden unless the request's user may call this route."""
        if isinstance(self.allow, AccessRequest):
            authorization.authorize(request, self.allow)
            return
        is_allowed = self.allow.includes(request.user)
        reason = f"this route is available to {self.allow.value}"
        request.audit_annotations.update(decision_annotations(is_allowed=is_allowed, reason=reason))
        if not is_allowed:
            raise Forbidden(
                f'forbidden: User "{request.user.name}" cannot {self.method.lower()} path "{self.path}": '
                f"only {self.allow.value} may make this request"
            )


class RouteTable:
    """The routes of one API server. They take precedence over the paths of the Kubernetes API."""

    def __init__(self) -> None:
        self._routes: dict[tuple[str, str], Route] = {}

    def __iter__(self) -> Iterator[Route]:
        """Iterate over a copy of the table."""
        return iter(tuple(self._routes.values()))

    def add(self, *routes: Route) -> None:
        """Add routes. Each replaces any route with the same method and path."""
        self._routes.update(((route.method, route.path), route) for route in routes)

    def remove(self, *routes: Route) -> None:
        """Remove routes that were added earlier."""
        for route in routes:
            del self._routes[route.method, route.path]

    def find(self, method: str, path: str) -> Route | None:
        """Return the route with exactly this method and path, or None."""
        return self._routes.get((method, path))


def json_body(request: Request, shape: type[T]) -> T:
    """Decode the JSON body of a request as `shape`. Raise BadRequest if it is malformed."""
    try:
        return decode_json(request.body, shape)
    except MalformedData as error:
        raise BadRequest(str(error)) from error


def json_response(value: object, code: int = 200) -> Response:
    """Return a response whose body is `value` in JSON."""
    return Response(code=code, body=msgspec.json.encode(value))
