"""The filter chain, which applies auditing, priority and fairness, and metrics to authenticated requests.

Every HTTP request ends in exactly one of two methods of `RequestFilters`. It passes through `run` if it is
served by the Kubernetes API, by one of edgekube's own routes or by a proxy. It is passed to `reject` if it
fails earlier, for example in authentication or impersonation. Actions that do not arrive over the API port
use `recording`, which only audits.
"""

import logging
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Self, TypeVar

import msgspec

from edgekube.api.errors import BadRequest, InternalError, MethodNotAllowed, StatusError
from edgekube.apiserver.audit.auditor import AuditContext, Auditor
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.codec import encode_status
from edgekube.apiserver.base.metrics import RequestMetrics
from edgekube.apiserver.base.request import Event, Events, Request, Response
from edgekube.apiserver.base.request_info import OBJECT_VERBS, RequestInfo, parse_path, verb_of
from edgekube.apiserver.base.user import UNAUTHENTICATED, UNKNOWN_USER
from edgekube.apiserver.cache.watch_stream import close
from edgekube.apiserver.flowcontrol.dispatcher import FlowDispatcher
from edgekube.lib.errors import release_frames
from edgekube.lib.problems import expected_if

log = logging.getLogger(__name__)

T = TypeVar("T")
LONG_RUNNING = frozenset(
    {"archive", "attach", "backups", "exec", "log", "portforward", "proxy", "registry", "ssh"}
)
"""The long-running subresources. They have no timeout and need no flow control seat."""
REQUEST_TIMEOUT_SECONDS = 60.0
"""The timeout for all other requests (--request-timeout in kube-apiserver)."""
CLIENT_CLOSED = 499
"""The status code that is recorded if the client disconnects before the response starts."""


@dataclass(slots=True)
class InFlightRequest:
    """A request in progress.

    The callback `release` frees the request's seat, which is its concurrency slot in API Priority and
    Fairness.
    """

    record: AuditContext | None = None
    """The writer of the request's audit events, or None if it is not audited."""
    is_long_running: bool = False
    """Whether the request has no timeout. It then holds its seat only until the response starts."""
    headers: list[tuple[str, str]] = field(default_factory=list)
    """The headers to add to the response."""
    release: Callable[[], None] | None = None
    code: int = 0
    """The status code that was sent to the client, or 0 if the response has not started."""

    def response_started(self, response: Response) -> None:
        """Record that the status code and the headers of the response are being sent."""
        self.code = response.code
        if self.is_long_running:
            self.release_seat()
            if self.record is not None:
                self.record.stage("ResponseStarted", response)

    def complete(self, response: Response) -> None:
        """Write the last audit event of the request, at most once."""
        if not self.code:
            self.response_started(response)
        if self.record is not None:
            self.record.stage("ResponseComplete", response)
            self.record = None

    def release_seat(self) -> None:
        """Release this request's concurrency slot in API Priority and Fairness, at most once."""
        release = self.release
        self.release = None
        if release is not None:
            release()


FilteredHandler = Callable[[RequestInfo | None, AccessRequest, InFlightRequest], Awaitable[T]]
"""Authorizes and serves a request, given its parsed resource path and its action. Raises StatusError."""


@dataclass(frozen=True, slots=True)
class RequestFilters:
    """Applies auditing, flow control and metrics to each request."""

    dispatcher: FlowDispatcher
    metrics: RequestMetrics
    auditor: Auditor | None

    async def run(
        self, request: Request, serve: FilteredHandler[T], *, is_throttled: bool = True
    ) -> T | Response:
        """Pass a request through the filters to its handler.

        Args:
            serve: The handler. It returns a `Response`, unless it has already streamed its response to the
                client. In that case, it must have called `InFlightRequest.response_started`.
            is_throttled: Whether API Priority and Fairness applies to the request.

        Returns:
            The handler's result, or a `Status` response if the request failed before its response started.
        """
        started = time.perf_counter()
        in_flight = self._begin(request)
        access = None
        outcome = None
        # A client in this process may send a request from an `except` or `finally` block.
        callers_error = sys.exception()
        try:
            address = parse_path(request.path)
            access = access_of(request, address)
            if is_throttled and access.subresource not in LONG_RUNNING:
                await self._acquire_seat(request, access, in_flight)
            kind = self.metrics.begin(access.verb)
            try:
                result = await serve(address, access, in_flight)
            finally:
                self.metrics.end(kind)
        except Exception as error:
            if in_flight.code:
                raise
            outcome = _error_response(request, error)
            release_frames(error, keep=callers_error)
            return outcome
        else:
            outcome = result if isinstance(result, Response) else None
            return result
        finally:
            in_flight.release_seat()
            outcome = outcome or Response(code=in_flight.code or CLIENT_CLOSED)
            _finish(in_flight, outcome)
            self.metrics.count(access, outcome.code, time.perf_counter() - started)

    def reject(self, request: Request, error: StatusError) -> Response:
        """Audit a request that failed before it could be passed to `run`, and return its response.

        If authentication failed, the request's user must be `UNKNOWN_USER`.
        """
        in_flight = self._begin(request)
        response = failure(error)
        release_frames(error)
        if request.user == UNKNOWN_USER and in_flight.record is not None:
            in_flight.record.stage("ResponseStarted", response)
            in_flight.record = None
        _finish(in_flight, response)
        return response

    @contextmanager
    def recording(self, request: Request) -> Iterator[InFlightRequest]:
        """Return a context manager that audits an action that does not arrive over the API port.

        An exception in the block is recorded as the action's result. Otherwise, the result is 200 OK, unless
        the block calls `InFlightRequest.complete`.
        """
        in_flight = self._begin(request)
        response = Response(code=CLIENT_CLOSED)
        try:
            yield in_flight
            response = Response()
        except Exception as error:
            response = failure(error) if isinstance(error, StatusError) else Response(code=InternalError.code)
            raise
        finally:
            in_flight.complete(response)

    def _begin(self, request: Request) -> InFlightRequest:
        if self.auditor is None:
            return InFlightRequest()
        access = _audited_access(request)
        record = self.auditor.begin(request, access)
        headers = [] if record is None else [("Audit-Id", record.id)]
        return InFlightRequest(record, is_long_running(access), headers)

    async def _acquire_seat(
        self, request: Request, access: AccessRequest, in_flight: InFlightRequest
    ) -> None:
        seat = self.dispatcher.classify(request.user, access)
        in_flight.headers += seat.headers
        await self.dispatcher.acquire(seat)
        in_flight.release = lambda: self.dispatcher.release(seat)


def is_long_running(access: AccessRequest) -> bool:
    """Return whether a request is a watch, a pod stream or a proxied connection."""
    return access.verb == "watch" or access.subresource in LONG_RUNNING


def _finish(in_flight: InFlightRequest, response: Response) -> None:
    """Add the filters' headers to a response and audit it. A watch is complete only when its events end."""
    response.headers += in_flight.headers
    if response.events is None:
        in_flight.complete(response)
    elif in_flight.record is not None:
        in_flight.response_started(response)
        response.events = _AuditedEvents(response.events, in_flight)


@dataclass(frozen=True, slots=True)
class _AuditedEvents:
    """The events of a watch. Closing them completes the request, even if no event was read."""

    events: Events
    in_flight: InFlightRequest

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Sequence[Event]:
        return await anext(self.events)

    async def aclose(self) -> None:
        self.in_flight.complete(Response())
        await close(self.events)


def _error_response(request: Request, error: Exception) -> Response:
    if isinstance(error, StatusError):
        return failure(error)
    if isinstance(error, RecursionError):
        return failure(BadRequest("the request is nested too deeply"))
    # Send an error response, so that an unexpected exception does not close the connection.
    extra = expected_if(UNAUTHENTICATED in request.user.groups)
    log.error("%s %s", request.method, request.path, exc_info=error, extra=extra)
    return failure(InternalError("Internal error occurred: see the server's log"))


def _audited_access(request: Request) -> AccessRequest:
    """Return the action of a request, even if its method is not valid for its path."""
    address = parse_path(request.path)
    try:
        return access_of(request, address)
    except MethodNotAllowed:
        access = access_of(msgspec.structs.replace(request, method="GET"), address)
        return msgspec.structs.replace(access, verb=OBJECT_VERBS.get(request.method, request.method.lower()))


def access_of(request: Request, address: RequestInfo | None) -> AccessRequest:
    """Return the authorization attributes of a request.

    A list or watch whose field selector requires one name counts as a request for that name. This lets RBAC
    rules with `resourceNames` allow it.

    Raises:
        MethodNotAllowed: The method has no meaning for the path.
    """
    if address is None:
        return AccessRequest(verb=request.method.lower(), path=request.path)
    access = AccessRequest(
        verb=verb_of(request.method, address, request.query),
        group=address.group,
        plural=address.plural,
        subresource=address.subresource,
        namespace=address.namespace,
        name=address.name,
        fields=request.query.get("fieldSelector", ""),
    )
    if address.name or not access.fields or access.verb == "create":
        return access
    return msgspec.structs.replace(access, name=access.selected("metadata.name"))


def failure(error: StatusError) -> Response:
    """Return the `Status` response for an error."""
    headers = [("Retry-After", str(error.retry_after))] if error.retry_after else []
    return Response(code=error.code, body=encode_status(error.tree()), headers=headers)
