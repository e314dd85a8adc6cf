"""Applies auditing, priority and fairness, authorization and metrics to proxied requests.

Proxied requests therefore get the same treatment as requests that this server serves itself.
"""

import asyncio
import time
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass

from edgekube.api.errors import StatusError, Timeout
from edgekube.apiserver.audit.auditor import AuditContext, Auditor
from edgekube.apiserver.base.authorization import AccessRequest, AuthorizerChain
from edgekube.apiserver.base.metrics import RequestMetrics
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.flowcontrol.dispatcher import FlowDispatcher, RequestSeat

LONG_RUNNING = frozenset({"attach", "exec", "log", "portforward", "proxy"})
"""The long-running subresources, as in kube-apiserver. They have no timeout and need no flow control seat."""
REQUEST_TIMEOUT_SECONDS = 60.0
"""The timeout for all other requests (--request-timeout in kube-apiserver)."""
CLIENT_CLOSED = 499
"""The status code that is recorded if the client disconnects before the response starts."""


@dataclass(slots=True)
class InFlightRequest:
    """A proxied request in progress.

    The callback `release` frees the request's seat, which is its concurrency slot in API Priority and
    Fairness.
    """

    is_long_running: bool
    """Whether the request has no timeout. It then holds its seat only until the response starts."""
    headers: Sequence[tuple[str, str]] = ()
    release: Callable[[], None] | None = None
    code: int = 0
    """The status code of the response, or 0 if the response has not started."""

    def response_started(self, code: int) -> Sequence[tuple[str, str]]:
        """Record the status code of a proxied response, and return the headers to add to it."""
        self.code = code
        if self.is_long_running:
            self.release_seat()
        return self.headers

    def release_seat(self) -> None:
        """Release this request's concurrency slot in API Priority and Fairness, at most once."""
        release = self.release
        self.release = None
        if release is not None:
            release()


@dataclass(frozen=True, slots=True)
class RequestFilters:
    """Applies auditing, flow control, authorization and metrics to each proxied request."""

    dispatcher: FlowDispatcher
    metrics: RequestMetrics
    authorization: AuthorizerChain
    auditor: Auditor | None
    failure: Callable[[StatusError], Response]

    @asynccontextmanager
    async def of(
        self, request: Request, access: AccessRequest, *, upgrade: bool
    ) -> AsyncIterator[InFlightRequest]:
        """Return a context manager that audits, throttles and authorizes a proxied request.

        Args:
            access: The action to authorize.
            upgrade: Whether the request upgrades the connection, which disables the timeout.

        Raises:
            Forbidden: The user lacks the permission.
            TooManyRequests: Flow control rejected the request.
            Timeout: The request took longer than `REQUEST_TIMEOUT_SECONDS`.
        """
        started = time.perf_counter()
        record = None if self.auditor is None else self.auditor.begin(request, access)
        in_flight = InFlightRequest(
            is_long_running=upgrade or access.verb == "watch" or access.subresource in LONG_RUNNING
        )
        try:
            async with self._with_seat(request, access, in_flight):
                self.authorization.authorize(request, access)
                async with asyncio.timeout(None if in_flight.is_long_running else REQUEST_TIMEOUT_SECONDS):
                    yield in_flight
        except TimeoutError as error:
            timeout = Timeout("Timeout: request did not complete within the allotted timeout")
            self._record_completion(record, access, self.failure(timeout), started)
            raise timeout from error
        except StatusError as error:
            self._record_completion(record, access, self.failure(error), started)
            raise
        except BaseException:
            self._record_completion(record, access, Response(code=in_flight.code or CLIENT_CLOSED), started)
            raise
        self._record_completion(record, access, Response(code=in_flight.code), started)

    @asynccontextmanager
    async def _with_seat(
        self, request: Request, access: AccessRequest, in_flight: InFlightRequest
    ) -> AsyncIterator[None]:
        if access.subresource not in LONG_RUNNING:
            seat: RequestSeat = self.dispatcher.classify(request.user, access)
            await self.dispatcher.acquire(seat)
            in_flight.headers = seat.headers
            in_flight.release = lambda: self.dispatcher.release(seat)
        kind = self.metrics.begin(access.verb)
        try:
            yield
        finally:
            self.metrics.end(kind)
            in_flight.release_seat()

    def _record_completion(
        self, record: AuditContext | None, access: AccessRequest, response: Response, started: float
    ) -> None:
        if record is not None:
            record.stage("ResponseComplete", response)
        self.metrics.count(access, response.code, time.perf_counter() - started)
