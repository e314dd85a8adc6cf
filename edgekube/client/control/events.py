"""Record core/v1 Events with aggregation and rate limiting, like client-go's tools/record.

`EventRecorder` never blocks and never fails, because events wait in a bounded queue. As in client-go's
EventCorrelator, a repeated event increments `count`, and similar events are combined. Each source may write a
burst of 25 events about one object, and then one every five minutes. Unlike in client-go, each reason of a
warning has its own limit, so that repeated failures cannot hide the report of a data loss.
"""

import asyncio
import logging
from collections import OrderedDict
from typing import Protocol, TypeVar

import msgspec
from msgspec.structs import replace

from edgekube.api.edge.failure_causes import CAUSE
from edgekube.api.errors import NotFound, StatusError, is_namespace_terminating, is_rejection
from edgekube.api.kinds import core_v1 as kinds
from edgekube.api.names import with_suffix
from edgekube.api.resource import Key, Object
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.base import Unreachable
from edgekube.client.typed import Client
from edgekube.lib.clock import Clock, format_time
from edgekube.lib.problems import Subject, expected_if
from edgekube.lib.rate_limit import SourceBuckets, TokenBucket
from edgekube.lib.tasks import TaskGroup

K = TypeVar("K")
V = TypeVar("V")

log = logging.getLogger(__name__)

QUEUE_SIZE = 1000
CONCURRENT_WRITES = 64
"""The number of events that are written concurrently, so that the store can commit them as one batch."""
CACHE_SIZE = 1024
WINDOW_SECONDS = 600.0
"""A repeated event counts as a new event after this time."""
MAX_SIMILAR = 10
"""The number of different messages with the same reason about one object, after which they are combined."""
BURST = 25
REFILL_SECONDS = 300.0
COMBINED = "(combined from similar events): "
MAX_MESSAGE_LENGTH = 1024
"""The maximum length of a message, in characters."""
NORMAL = "Normal"
WARNING = "Warning"


class EventToRecord(msgspec.Struct, frozen=True):
    """A Kubernetes Event that a function without I/O returns for its caller to record.

    `type` is Normal or Warning.
    """

    type: str
    reason: str
    message: str


class InvolvedObject(Object, Protocol):
    """A typed object with an apiVersion and a kind, which can be an event's `involvedObject`."""

    @property
    def api_version(self) -> str:
        """The apiVersion of the object that an event is about."""
        ...

    @property
    def kind(self) -> str:
        """The kind of the object that an event is about."""
        ...


def subject_of(about: InvolvedObject) -> Subject:
    """Return an object as the subject of a problem."""
    return Subject(kind=about.kind, namespace=about.metadata.namespace, name=about.metadata.name)


def objects_of_event(event: core_v1.Event) -> list[tuple[str, str]]:
    """Return the namespace and the UID of an Event's object as its index value.

    The namespace is the Event's own, because a user can write any UID and namespace into `involvedObject`.
    """
    return [(event.metadata.namespace, event.involved_object.uid)]


class EventKey(msgspec.Struct, frozen=True, gc=False):
    """The fields that identify an event, like client-go's getEventKey.

    Recording an event with the same fields again increments the `count` of the existing Event.
    """

    about: core_v1.ObjectReference
    component: str
    type: str
    reason: str
    message: str
    cause: str = ""


class _WrittenEvent(msgspec.Struct, frozen=True, gc=False):
    key: Key
    count: int
    first: float
    last: float


class EventBroadcaster:
    """Writes the Events of all EventRecorders to the API server in the background.

    It corresponds to client-go's EventBroadcaster.
    """

    name = "events"

    def __init__(self, client: Client, clock: Clock) -> None:
        self._client = client
        self._clock = clock
        self._pending: OrderedDict[EventKey, int] = OrderedDict()
        self._known: OrderedDict[EventKey, _WrittenEvent] = OrderedDict()
        self._similar: OrderedDict[EventKey, tuple[float, set[str]]] = OrderedDict()
        self._buckets = SourceBuckets(TokenBucket(1 / REFILL_SECONDS, BURST), max_sources=CACHE_SIZE)
        self._wake = asyncio.Event()
        self._serial = 0
        self.dropped = 0

    def recorder(self, component: str) -> "EventRecorder":
        """Return a recorder whose events name `component` as their source."""
        return EventRecorder(self, component)

    def record(self, event: EventKey) -> None:
        """Queue a Kubernetes Event to be written to the API server.

        If the queue is full or the rate limit is exceeded, the Event is discarded and the counter `dropped`
        is incremented.
        """
        if event not in self._pending and (len(self._pending) >= QUEUE_SIZE or not self._allowed(event)):
            self.dropped += 1
            return
        self._pending[event] = self._pending.get(event, 0) + 1
        self._wake.set()

    async def run(self) -> None:
        """Write queued events to the API server until canceled."""
        while True:
            while not self._pending:
                self._wake.clear()
                await self._wake.wait()
            async with TaskGroup() as group:
                for event, (message, times) in self._take().items():
                    group.create_task(self._try_write(event, message, times))

    def _take(self) -> dict[EventKey, tuple[str, int]]:
        """Take a batch of events from the queue.

        Returns:
            A map from each aggregated event to its latest message and its number of occurrences.
        """
        taken: dict[EventKey, tuple[str, int]] = {}
        while self._pending and len(taken) < CONCURRENT_WRITES:
            event, times = self._pending.popitem(last=False)
            counted = self._aggregate(event)
            taken[counted] = (event.message, times + taken.get(counted, ("", 0))[1])
        return taken

    async def _try_write(self, event: EventKey, message: str, times: int) -> None:
        try:
            await self._write(event, message, times)
        except (StatusError, Unreachable) as error:
            # Events are not retried.
            if is_namespace_terminating(error):
                return
            log.warning(
                "cannot write event %s for %s: %s",
                event.reason,
                event.about.name,
                error,
                extra=expected_if(is_rejection(error)),
            )

    async def _write(self, event: EventKey, message: str, times: int) -> None:
        """Create an Event, or add `times` to the count of an existing Event.

        If the Event combines several similar events, `message` is the message of the latest event.
        """
        now = self._clock()
        if event.message == COMBINED:
            message = COMBINED + message
        known = self._known.get(event)
        if known is not None and now - known.last < WINDOW_SECONDS:
            count = known.count + times
            patch = {
                "count": count,
                "lastTimestamp": format_time(now),
                "message": message[:MAX_MESSAGE_LENGTH],
            }
            try:
                await self._client.patch(kinds.EVENTS, known.key, patch)
            except NotFound:
                pass
            else:
                self._remember(event, replace(known, count=count, last=now))
                return
        self._serial += 1
        obj = _event(event, message, now, times=times, serial=self._serial)
        key = Key(obj.metadata.namespace, obj.metadata.name)
        await self._client.post(kinds.EVENTS, Key(key.namespace, ""), "", obj)
        self._remember(event, _WrittenEvent(key, times, now, now))

    def _remember(self, event: EventKey, known: _WrittenEvent) -> None:
        self._known[event] = known
        self._known.move_to_end(event)
        _trim(self._known)

    def _aggregate(self, event: EventKey) -> EventKey:
        now = self._clock()
        group = replace(event, message="")
        since, messages = self._similar.get(group, (now, set()))
        if now - since > WINDOW_SECONDS:
            since = now
            messages = set()
        self._similar[group] = (since, messages)
        self._similar.move_to_end(group)
        _trim(self._similar)
        if event.message in messages:
            return event
        if len(messages) < MAX_SIMILAR:
            messages.add(event.message)
            return event
        return replace(event, message=COMBINED)

    def _allowed(self, event: EventKey) -> bool:
        reason = event.reason if event.type == WARNING else ""
        owner = (event.about.uid or event.about.name, event.component, reason)
        return self._buckets.take(owner, self._clock())


class EventRecorder:
    """Records Kubernetes Events on behalf of one component, such as a controller."""

    def __init__(self, sink: EventBroadcaster, component: str) -> None:
        self._sink = sink
        self._component = component

    def record(self, about: InvolvedObject, event: EventToRecord) -> None:
        """Record a Kubernetes Event about an object, given the event's type, reason and message."""
        self._sink.record(
            EventKey(_reference(about), self._component, event.type, event.reason, event.message)
        )

    def normal(self, about: InvolvedObject, reason: str, message: str) -> None:
        """Record an event of the type Normal.

        Args:
            about: The object that the event is about.
            reason: A short CamelCase identifier, such as "Scheduled".
            message: The description for users.
        """
        self._sink.record(EventKey(_reference(about), self._component, NORMAL, reason, message))

    def warning(self, about: InvolvedObject, reason: str, message: str, *, cause: str = "") -> None:
        """Record an event of the type Warning, which may require action from a user.

        Args:
            about: The object that the event is about.
            reason: A short CamelCase identifier, such as "FailedScheduling".
            message: The description for users.
            cause: The reason in the problem catalog, if it is more specific than `reason`.
        """
        self._sink.record(EventKey(_reference(about), self._component, WARNING, reason, message, cause))


def _reference(about: InvolvedObject) -> core_v1.ObjectReference:
    # Omit the resourceVersion, because it would make every repetition a separate event.
    meta = about.metadata
    return core_v1.ObjectReference(
        api_version=about.api_version, kind=about.kind, namespace=meta.namespace, name=meta.name, uid=meta.uid
    )


def _event(event: EventKey, message: str, now: float, *, times: int, serial: int) -> core_v1.Event:
    moment = format_time(now)
    return core_v1.Event(
        metadata=meta_v1.ObjectMeta(
            # As in client-go, the name is the object's name followed by a unique number.
            name=with_suffix(event.about.name, f".{int(now * 1e6) << 12 | serial & 0xFFF:x}"),
            namespace=event.about.namespace or "default",
            annotations={CAUSE: event.cause} if event.cause else {},
        ),
        involved_object=event.about,
        type=event.type,
        reason=event.reason,
        message=message[:MAX_MESSAGE_LENGTH],
        count=times,
        first_timestamp=moment,
        last_timestamp=moment,
        source=core_v1.EventSource(component=event.component),
        reporting_component=event.component,
    )


def _trim(cache: OrderedDict[K, V]) -> None:
    while len(cache) > CACHE_SIZE:
        cache.popitem(last=False)
