"""
Event recorder: core/v1 Events, aggregated and rate-limited (client-go's tools/record).

`EventRecorder` never blocks and never fails: events wait in a bounded queue. As in client-go's EventCorrelator
the same event again raises `count`, similar events are combined, and each source may write a burst of 25 events
about one object, then one every five minutes.
"""

import asyncio
import logging
from collections import OrderedDict
from typing import Protocol, TypeVar

import msgspec
from msgspec.structs import replace

from edgekube.api.errors import NotFound, StatusError
from edgekube.api.kinds import core_v1 as kinds
from edgekube.api.resource import Key, Object
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.base import Unreachable
from edgekube.client.typed import Client
from edgekube.lib.clock import Clock, format_time
from edgekube.lib.rate_limit import SourceBuckets, TokenBucket

K = TypeVar("K")
V = TypeVar("V")

log = logging.getLogger(__name__)

QUEUE_SIZE = 1000
CONCURRENT_WRITES = 64
"""Events written at the same time: a store takes them as one batch."""
CACHE_SIZE = 1024
WINDOW_SECONDS = 600.0
"""Seconds after which the same event is a new one."""
MAX_SIMILAR = 10
"""Different messages of one kind about one object before they are combined."""
BURST = 25
REFILL_SECONDS = 300.0
COMBINED = "(combined from similar events): "
MAX_MESSAGE_LENGTH = 1024
"""Characters of a message."""
NORMAL = "Normal"
WARNING = "Warning"


class EventToRecord(msgspec.Struct, frozen=True):
    """An event that a plan asks to record; `type` is Normal or Warning."""

    type: str
    reason: str
    message: str


class InvolvedObject(Object, Protocol):
    """The object an event is about (`involvedObject`): typed, with apiVersion and kind."""

    @property
    def api_version(self) -> str:
        """Its apiVersion."""
        ...

    @property
    def kind(self) -> str:
        """Its kind."""
        ...


class EventKey(msgspec.Struct, frozen=True, gc=False):
    """What makes two events the same event, whose `count` is raised (client-go: getEventKey)."""

    about: core_v1.ObjectReference
    component: str
    type: str
    reason: str
    message: str


class _WrittenEvent(msgspec.Struct, frozen=True, gc=False):
    key: Key
    count: int
    first: float
    last: float


class EventBroadcaster:
    """Writes the events of its recorders to the API, in the background (client-go: EventBroadcaster)."""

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
        """Queue one event; over the limits it is dropped and counted in `dropped`."""
        if event not in self._pending and (len(self._pending) >= QUEUE_SIZE or not self._allowed(event)):
            self.dropped += 1
            return
        self._pending[event] = self._pending.get(event, 0) + 1
        self._wake.set()

    async def run(self) -> None:
        """Write until cancelled."""
        while True:
            while not self._pending:
                self._wake.clear()
                await self._wake.wait()
            async with asyncio.TaskGroup() as group:
                for event, (message, times) in self._take().items():
                    group.create_task(self._try_write(event, message, times))

    def _take(self) -> dict[EventKey, tuple[str, int]]:
        """Take what waits; return the newest message and how many there were, by what they count as."""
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
            # An event is not worth a retry; e.g. its namespace is being deleted.
            log.info("event %s of %s not written: %s", event.reason, event.about.name, error)

    async def _write(self, event: EventKey, message: str, times: int) -> None:
        """Write one event, or count it up; `message` is the newest of those that are combined in it."""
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
        owner = (event.about.uid or event.about.name, event.component)
        return self._buckets.take(owner, self._clock())


class EventRecorder:
    """Records events of one component."""

    def __init__(self, sink: EventBroadcaster, component: str) -> None:
        self._sink = sink
        self._component = component

    def record(self, about: InvolvedObject, event: EventToRecord) -> None:
        """Record a planned event."""
        self._sink.record(
            EventKey(_reference(about), self._component, event.type, event.reason, event.message)
        )

    def normal(self, about: InvolvedObject, reason: str, message: str) -> None:
        """Record an event of type Normal."""
        self._sink.record(EventKey(_reference(about), self._component, NORMAL, reason, message))

    def warning(self, about: InvolvedObject, reason: str, message: str) -> None:
        """Record an event of type Warning: somebody may have to act."""
        self._sink.record(EventKey(_reference(about), self._component, WARNING, reason, message))


def _reference(about: InvolvedObject) -> core_v1.ObjectReference:
    # Without the resourceVersion: it would make every repetition another event.
    meta = about.metadata
    return core_v1.ObjectReference(
        api_version=about.api_version, kind=about.kind, namespace=meta.namespace, name=meta.name, uid=meta.uid
    )


def _event(event: EventKey, message: str, now: float, *, times: int, serial: int) -> core_v1.Event:
    moment = format_time(now)
    return core_v1.Event(
        metadata=meta_v1.ObjectMeta(
            # As client-go: the object's name and a number that is different each time.
            name=f"{event.about.name}.{int(now * 1e6) << 12 | serial & 0xFFF:x}",
            namespace=event.about.namespace or "default",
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


def _trim(memory: OrderedDict[K, V]) -> None:
    while len(memory) > CACHE_SIZE:
        memory.popitem(last=False)
