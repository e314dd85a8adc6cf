"""
Filters of proxied requests: audit, priority and fairness, authorization and metrics.

They are noted in the audit log, wait for a seat, are authorized and counted as those are that this server answers.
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
"""Subresources whose requests last as long as they like, and need no seat (kube-apiserver's long-running ones)."""
REQUEST_TIMEOUT_SECONDS = 60.0
"""How long any other request may take (kube-apiserver's --request-timeout)."""
CLIENT_CLOSED = 499
"""Counted when the client went away before there was an answer."""


@dataclass(slots=True)
class InFlightRequest:
    """A proxied request in flight; `release` releases its seat."""

    endless: bool
    """Whether it may go on for ever: then it needs its seat until the answer begins only."""
    headers: Sequence[tuple[str, str]] = ()
    release: Callable[[], None] | None = None
    code: int = 0
    """The response's status code; 0: it has not begun."""

    def response_started(self, code: int) -> Sequence[tuple[str, str]]:
        """Record the response's status code; return the headers to add."""
        self.code = code
        if self.endless:
            self.release_seat()
        return self.headers

    def release_seat(self) -> None:
        """Release the seat, once."""
        release = self.release
        self.release = None
        if release is not None:
            release()


@dataclass(frozen=True, slots=True)
class RequestFilters:
    """The filters that every request passes before it is proxied."""

    dispatcher: FlowDispatcher
    metrics: RequestMetrics
    authorization: AuthorizerChain
    auditor: Auditor | None
    failure: Callable[[StatusError], Response]

    @asynccontextmanager
    async def of(
        self, request: Request, access: AccessRequest, *, upgrade: bool
    ) -> AsyncIterator[InFlightRequest]:
        """Run the filters around a request; raises Forbidden, TooManyRequests, Timeout, or what the body raises."""
        started = time.perf_counter()
        record = None if self.auditor is None else self.auditor.begin(request, access)
        if record is not None:
            request.audit_annotations.update(self.authorization.audit_annotations(request.user, access))
        in_flight = InFlightRequest(
            endless=upgrade or access.verb == "watch" or access.subresource in LONG_RUNNING
        )
        try:
            async with self._with_seat(request, access, in_flight):
                self.authorization.require(request.user, access)
                async with asyncio.timeout(None if in_flight.endless else REQUEST_TIMEOUT_SECONDS):
                    yield in_flight
        except TimeoutError as error:
            late = Timeout("Timeout: request did not complete within the allotted timeout")
            self._ended(record, access, self.failure(late), started)
            raise late from error
        except StatusError as error:
            self._ended(record, access, self.failure(error), started)
            raise
        except BaseException:
            self._ended(record, access, Response(code=in_flight.code or CLIENT_CLOSED), started)
            raise
        self._ended(record, access, Response(code=in_flight.code), started)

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

    def _ended(
        self, record: AuditContext | None, access: AccessRequest, response: Response, started: float
    ) -> None:
        if record is not None:
            record.stage("ResponseComplete", response)
        self.metrics.count(access, response.code, time.perf_counter() - started)
