"""Limits concurrent requests with API Priority and Fairness.

Each priority level has a number of seats, and a running request occupies one. If no seat is free, the request
waits in a queue or is rejected.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass

import msgspec

from edgekube.api.errors import TooManyRequests
from edgekube.api.kinds.flowcontrol_v1 import FLOW_SCHEMAS, PRIORITY_LEVELS
from edgekube.api.resource import AnyResource
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.user import User
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.flowcontrol import bootstrap
from edgekube.apiserver.flowcontrol.flow_schemas import (
    FlowSchema,
    PriorityLevel,
    priority_levels_of,
    schema_of,
)
from edgekube.apiserver.flowcontrol.queueset import QueueSet
from edgekube.lib.json_types import JsonObject
from edgekube.lib.metrics import MetricFamily, Sample
from edgekube.lib.tasks import time_limit

TOTAL_SEATS = 300
"""The maximum number of concurrent requests across all limited priority levels."""
QUEUE_TIMEOUT_SECONDS = 15.0
"""The maximum time that a request waits for a seat."""
MAX_CACHED_CLASSIFICATIONS = 4096
"""The maximum number of cached request classifications."""
MAX_CACHE_KEY_LENGTH = 512
"""The maximum length of a classification's cache key.

Any client can choose the key, so its size must be limited.
"""
HEADERS = ("X-Kubernetes-PF-FlowSchema-UID", "X-Kubernetes-PF-PriorityLevel-UID")
MANDATORY = frozenset({"exempt", "catch-all"})
"""The flow schemas and priority levels that apply even if their objects do not exist."""

Waiter = asyncio.Future[None]
_GAUGES: Mapping[str, tuple[str, Callable[[QueueSet[Waiter]], int]]] = {
    "nominal_limit_seats": (
        "Number of concurrency seats of the priority level.",
        lambda level: level.queuing.seats,
    ),
    "current_executing_requests": (
        "Number of requests that are currently executing.",
        lambda level: level.running,
    ),
    "current_inqueue_requests": (
        "Number of requests that are waiting in a queue.",
        lambda level: level.waiting,
    ),
}
Flow = tuple[str, tuple[str, ...], str, str, str, str, str, str]


@dataclass(frozen=True, slots=True)
class RequestSeat:
    """The classification of a request in API Priority and Fairness.

    It consists of the FlowSchema, the priority level and the flow. `level` is None if the request is exempt
    from concurrency limits.
    """

    schema: FlowSchema
    priority: PriorityLevel
    level: QueueSet[Waiter] | None
    flow: str
    headers: tuple[tuple[str, str], ...]
    """The response headers that identify the flow schema and the priority level."""


class FlowDispatcher:
    """Assigns requests to priority levels and queues them (API Priority and Fairness).

    A request's concurrency slot (seat) is released at the end of the event loop iteration instead of
    immediately. Otherwise a request that never awaits would never appear to hold a slot, and the client with
    the most connections would get the most service.
    """

    def __init__(
        self,
        caches: WatchCaches,
        *,
        seats: int = TOTAL_SEATS,
        queue_timeout_seconds: float = QUEUE_TIMEOUT_SECONDS,
    ) -> None:
        self._caches = caches
        self._seats = seats
        self._queue_timeout_seconds = queue_timeout_seconds
        self._loaded_revisions: tuple[int, int] | None = None
        self._schemas: list[FlowSchema] = []
        self._priorities: dict[str, tuple[PriorityLevel, QueueSet[Waiter] | None]] = {}
        self._classifications: dict[Flow, RequestSeat] = {}
        self._refused: Counter[tuple[str, str]] = Counter()
        self._pending_releases: dict[int, tuple[QueueSet[Waiter], int]] = {}

    def classify(self, user: User, access: AccessRequest) -> RequestSeat:
        """Return the flow schema, priority level and flow that apply to a request."""
        revisions = (self._caches.of(FLOW_SCHEMAS).revision, self._caches.of(PRIORITY_LEVELS).revision)
        if revisions != self._loaded_revisions:
            self._load()
            self._loaded_revisions = revisions
        key = (
            user.name,
            user.groups,
            access.verb,
            access.group,
            access.plural,
            access.subresource,
            access.namespace,
            access.path,
        )
        found = self._classifications.get(key)
        if found is None:
            if len(self._classifications) >= MAX_CACHED_CLASSIFICATIONS:
                self._classifications.clear()
            found = self._seat(user, access)
            if sum(len(part) for part in key) <= MAX_CACHE_KEY_LENGTH:
                self._classifications[key] = found
        return found

    async def acquire(self, seat: RequestSeat) -> None:
        """Acquire a concurrency slot (seat) for a request, and wait in a queue if none is free.

        Raises:
            TooManyRequests: The queue is full, the request's priority level has no queues, or the wait timed
                out.
        """
        level = seat.level
        if level is None or level.try_start():
            return
        waiter: Waiter = asyncio.get_running_loop().create_future()
        if not level.enqueue(seat.flow, waiter):
            self._refused[
                seat.priority.name, "queue-full" if level.queuing.queues else "concurrency-limit"
            ] += 1
            raise _refused()
        try:
            async with time_limit(self._queue_timeout_seconds):
                await waiter
        except BaseException as error:
            self._abandon_wait(level, waiter)
            if isinstance(error, TimeoutError):
                self._refused[seat.priority.name, "time-out"] += 1
                raise _refused() from error
            raise

    def release(self, seat: RequestSeat) -> None:
        """Release a request's seat (concurrency slot) at the end of this event loop iteration."""
        level = seat.level
        if level is None:
            return
        if not self._pending_releases:
            asyncio.get_running_loop().call_soon(self._flush_releases)
        _, count = self._pending_releases.get(id(level), (level, 0))
        self._pending_releases[id(level)] = (level, count + 1)

    def collect(self) -> Iterator[MetricFamily]:
        """Yield API Priority and Fairness metrics for each priority level.

        They count the concurrency slots (seats) and the executing, queued and rejected requests.
        """
        limited_levels = [
            (name, level) for name, (_, level) in sorted(self._priorities.items()) if level is not None
        ]
        for metric, (text, value) in _GAUGES.items():
            yield MetricFamily(
                f"apiserver_flowcontrol_{metric}",
                "gauge",
                text,
                ("priority_level",),
                [Sample((name,), value(level)) for name, level in limited_levels],
            )
        yield MetricFamily(
            "apiserver_flowcontrol_rejected_requests_total",
            "counter",
            "Rejected requests by priority level and reason.",
            ("priority_level", "reason"),
            [Sample(labels, n) for labels, n in sorted(self._refused.items())],
        )
        yield MetricFamily(
            "apiserver_request_terminations_total",
            "counter",
            "Requests that the API server rejected to protect itself.",
            ("code",),
            [Sample(("429",), sum(self._refused.values()))],
        )

    def _flush_releases(self) -> None:
        ending = self._pending_releases
        self._pending_releases = {}
        for level, count in ending.values():
            _dispatch_waiters(level, count)

    def _abandon_wait(self, level: QueueSet[Waiter], waiter: Waiter) -> None:
        if waiter.done() and not waiter.cancelled():
            _dispatch_waiters(level, 1)
        else:
            level.remove(waiter)

    def _seat(self, user: User, access: AccessRequest) -> RequestSeat:
        schema = next(
            (candidate for candidate in self._schemas if candidate.matches(user, access)), self._schemas[-1]
        )
        priority, level = self._priorities.get(schema.level) or self._priorities["catch-all"]
        uids = (schema.uid, priority.uid)
        headers = tuple(zip(HEADERS, uids, strict=True)) if all(uids) else ()
        return RequestSeat(schema, priority, level, f"{schema.name}/{schema.flow(user, access)}", headers)

    def _load(self) -> None:
        levels = _with_mandatory(self._trees(PRIORITY_LEVELS), bootstrap.levels())
        schemas = _with_mandatory(self._trees(FLOW_SCHEMAS), bootstrap.schemas())
        old = self._priorities
        self._priorities = {}
        for priority in priority_levels_of(levels, self._seats):
            before = old.get(priority.name)
            if before is not None and before[0].queuing == priority.queuing:
                level = before[1]
            else:
                level = None if priority.queuing is None else QueueSet[Waiter](priority.queuing)
            self._priorities[priority.name] = (priority, level)
        self._schemas = sorted(map(schema_of, schemas), key=lambda each: (each.precedence, each.name))
        self._classifications.clear()

    def _trees(self, resource: AnyResource) -> list[JsonObject]:
        return [msgspec.json.decode(entry.raw) for entry in self._caches.of(resource).page().entries]


def _with_mandatory(found: list[JsonObject], desired: Iterable[JsonObject]) -> list[JsonObject]:
    """Return `found` together with the mandatory `exempt` and `catch-all` objects.

    Args:
        found: The stored FlowSchemas or PriorityLevelConfigurations.
        desired: The default objects of the same kind, from which the missing objects are taken.
    """
    names = {tree["metadata"]["name"] for tree in found}
    missing = MANDATORY - names
    if not missing:
        return found
    return [*found, *(tree for tree in desired if tree["metadata"]["name"] in missing)]


def _dispatch_waiters(level: QueueSet[Waiter], seats: int) -> None:
    """Give released seats (concurrency slots) to waiting requests that were not cancelled."""
    while seats:
        started = level.finished(seats)
        seats = 0
        for waiter in started:
            if waiter.done():
                seats += 1
            else:
                waiter.set_result(None)


def _refused() -> TooManyRequests:
    return TooManyRequests("too many requests, please try again later", retry_after=1)
