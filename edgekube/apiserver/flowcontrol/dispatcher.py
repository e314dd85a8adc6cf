"""Dispatching of requests by priority and fairness: a request gets a seat of its priority level, waits, or is rejected."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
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

TOTAL_SEATS = 300
"""Requests under way at most, all limited levels together."""
QUEUE_TIMEOUT_SECONDS = 15.0
"""Seconds a request waits for a seat."""
CLASSIFIED_LIMIT = 4096
CLASSIFIED_LENGTH = 512
"""Kinds of requests that are remembered, and the characters of one: anybody chooses them."""
HEADERS = ("X-Kubernetes-PF-FlowSchema-UID", "X-Kubernetes-PF-PriorityLevel-UID")
MANDATORY = frozenset({"exempt", "catch-all"})
"""What always holds, whatever objects there are."""

Waiter = asyncio.Future[None]
_GAUGES: Mapping[str, tuple[str, Callable[[QueueSet[Waiter]], int]]] = {
    "nominal_limit_seats": ("Seats of a priority level.", lambda level: level.queuing.seats),
    "current_executing_requests": ("Requests that have a seat.", lambda level: level.running),
    "current_inqueue_requests": ("Requests that wait for a seat.", lambda level: level.waiting),
}
Flow = tuple[str, tuple[str, ...], str, str, str, str, str, str]


@dataclass(frozen=True, slots=True)
class RequestSeat:
    """A request's flow schema, priority level and flow; `level` None: it is exempt."""

    schema: FlowSchema
    priority: PriorityLevel
    level: QueueSet[Waiter] | None
    flow: str
    headers: tuple[tuple[str, str], ...]
    """Response headers that name flow schema and priority level."""


class FlowDispatcher:
    """
    Classifies requests and dispatches them to the queues of their priority level.

    A seat is given back at the end of the event loop's turn, not at once: a request that never waits would
    otherwise never be seen to hold one, and whoever has most connections would be served most.
    """

    def __init__(
        self, caches: WatchCaches, *, seats: int = TOTAL_SEATS, patience: float = QUEUE_TIMEOUT_SECONDS
    ) -> None:
        self._caches = caches
        self._seats = seats
        self._patience = patience
        self._seen: tuple[int, int] | None = None
        self._schemas: list[FlowSchema] = []
        self._priorities: dict[str, tuple[PriorityLevel, QueueSet[Waiter] | None]] = {}
        self._known: dict[Flow, RequestSeat] = {}
        self._refused: Counter[tuple[str, str]] = Counter()
        self._ending: dict[int, tuple[QueueSet[Waiter], int]] = {}

    def classify(self, user: User, access: AccessRequest) -> RequestSeat:
        """Classify a request by the flow schemas."""
        seen = (self._caches.of(FLOW_SCHEMAS).revision, self._caches.of(PRIORITY_LEVELS).revision)
        if seen != self._seen:
            self._load()
            self._seen = seen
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
        found = self._known.get(key)
        if found is None:
            if len(self._known) >= CLASSIFIED_LIMIT:
                self._known.clear()
            found = self._seat(user, access)
            if sum(len(part) for part in key) <= CLASSIFIED_LENGTH:
                self._known[key] = found
        return found

    async def acquire(self, seat: RequestSeat) -> None:
        """Take a seat, waiting in a queue if need be; raises TooManyRequests."""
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
            async with asyncio.timeout(self._patience):
                await waiter
        except BaseException as error:
            self._give_up(level, waiter)
            if isinstance(error, TimeoutError):
                self._refused[seat.priority.name, "time-out"] += 1
                raise _refused() from error
            raise

    def release(self, seat: RequestSeat) -> None:
        """Release the seat at the end of this turn of the event loop."""
        level = seat.level
        if level is None:
            return
        if not self._ending:
            asyncio.get_running_loop().call_soon(self._end)
        _, count = self._ending.get(id(level), (level, 0))
        self._ending[id(level)] = (level, count + 1)

    def collect(self) -> Iterator[MetricFamily]:
        """Yield the metrics of priority levels: seats, executing, waiting and rejected requests."""
        every = [(name, level) for name, (_, level) in sorted(self._priorities.items()) if level is not None]
        for metric, (text, value) in _GAUGES.items():
            yield MetricFamily(
                f"apiserver_flowcontrol_{metric}",
                "gauge",
                text,
                ("priority_level",),
                [Sample((name,), value(level)) for name, level in every],
            )
        yield MetricFamily(
            "apiserver_flowcontrol_rejected_requests_total",
            "counter",
            "Rejected requests by priority level and reason.",
            ("priority_level", "reason"),
            [Sample(labels, n) for labels, n in sorted(self._refused.items())],
        )

    def _end(self) -> None:
        ending = self._ending
        self._ending = {}
        for level, count in ending.values():
            _start(level, count)

    def _give_up(self, level: QueueSet[Waiter], waiter: Waiter) -> None:
        if waiter.done() and not waiter.cancelled():
            _start(level, 1)
        else:
            level.leave(waiter)

    def _seat(self, user: User, access: AccessRequest) -> RequestSeat:
        schema = next((each for each in self._schemas if each.matches(user, access)), self._schemas[-1])
        priority, level = self._priorities.get(schema.level) or self._priorities["catch-all"]
        uids = (schema.uid, priority.uid)
        headers = tuple(zip(HEADERS, uids, strict=True)) if all(uids) else ()
        return RequestSeat(schema, priority, level, f"{schema.name}/{schema.flow(user, access)}", headers)

    def _load(self) -> None:
        levels = _merged(self._trees(PRIORITY_LEVELS), list(bootstrap.levels()))
        schemas = _merged(self._trees(FLOW_SCHEMAS), list(bootstrap.schemas()))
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
        self._known.clear()

    def _trees(self, row: AnyResource) -> list[JsonObject]:
        return [msgspec.json.decode(entry.raw) for entry in self._caches.of(row).page().entries]


def _merged(found: list[JsonObject], desired: list[JsonObject]) -> list[JsonObject]:
    names = {tree["metadata"]["name"] for tree in found}
    missing = MANDATORY - names
    return [*found, *(tree for tree in desired if tree["metadata"]["name"] in missing)]


def _start(level: QueueSet[Waiter], seats: int) -> None:
    """Give released seats to waiting requests; cancelled ones pass theirs on."""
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
