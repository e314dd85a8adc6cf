"""One client's watch: a filter and a bounded queue, filled by the cache and emptied by the client's task."""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from typing import Self

from edgekube.api.errors import Expired
from edgekube.api.selectors import ANY_FIELDS, EVERYTHING, FieldMatcher, LabelMatcher
from edgekube.apiserver.cache.entry import CacheEntry
from edgekube.apiserver.cache.event import CacheEvent, EventType, WatchEvent
from edgekube.apiserver.cache.fanout import WatcherQueue

INITIAL_BATCH = 64
INITIAL_BATCH_BYTES = 128 * 1024
"""How many initial objects are handed out at once, so that a large list is not encoded in one go."""
PENDING_BYTES = 32 << 20
"""Bytes of objects that may wait for one watcher before it is cut off."""


Sink = Callable[[Sequence[WatchEvent]], Sequence[WatchEvent] | None]
"""Takes events; those that it returns are left to the watcher's task."""


@dataclass(frozen=True, slots=True)
class WatchFilter:
    """Namespace, name, and label and field selectors of a watch; "" is every namespace or name."""

    namespace: str = ""
    name: str = ""
    labels: LabelMatcher = EVERYTHING
    fields: FieldMatcher = ANY_FIELDS

    @property
    def has_selectors(self) -> bool:
        """Whether it asks for more than a namespace."""
        return bool(self.name) or not (self.labels.empty and self.fields.empty)

    def matches(self, entry: CacheEntry | None) -> bool:
        """Whether an entry is selected."""
        return (
            entry is not None
            and (not self.namespace or entry.namespace == self.namespace)
            and (not self.name or entry.name == self.name)
            and self.fields.matches(entry.fields)
            and self.labels.matches(entry.labels)
        )

    def event(self, cache_event: CacheEvent) -> WatchEvent | None:
        """Return the event that the client gets for a change."""
        return cache_event.watch_event(
            before=self.matches(cache_event.previous), now=self.matches(cache_event.entry)
        )

    def exact(self, key: str) -> str | None:
        """Return the one value that the field selector allows for a field."""
        if key == "metadata.name" and self.name:
            return self.name
        if key == "metadata.namespace" and self.namespace:
            return self.namespace
        return self.fields.exact(key)


class Watcher:
    """
    A stream of watch events for one client. Iterate, or call `batch`; a context manager, which closes it.

    Events that were there at the start (`initial`) come first and never share a batch with later
    ones: after the batch that makes `synced` true, a client that asked for initial events gets its
    `initial-events-end` bookmark, at `revision`.
    """

    __slots__ = (
        "_close",
        "_closed",
        "_current",
        "_fanout",
        "_idle",
        "_initial",
        "_limit",
        "_lost",
        "_nudged",
        "_pending",
        "_pending_bytes",
        "_sink",
        "_wake",
        "filter",
    )

    def __init__(
        self,
        chosen: WatchFilter,
        *,
        initial: Sequence[CacheEntry],
        limit: int,
        fanout: WatcherQueue,
        current: Callable[[], int],
        close: Callable[["Watcher"], None],
    ) -> None:
        self.filter = chosen
        self._initial = deque(initial)
        self._pending: list[WatchEvent] = []
        self._pending_bytes = 0
        self._limit = limit
        self._fanout = fanout
        self._current = current
        self._close = close
        self._wake = asyncio.Event()
        self._closed = False
        self._lost = False
        self._nudged = False
        self._idle = False
        """Whether somebody waits in `batch`: then everything before was handed out."""
        self._sink: Sink | None = None

    @property
    def synced(self) -> bool:
        """Whether all initial events were delivered."""
        return not self._initial

    @property
    def revision(self) -> int:
        """The revision up to which everything was delivered: a bookmark's resourceVersion (once `synced`)."""
        return self._pending[0].entry.revision - 1 if self._pending else self._current()

    def begin_with(self, initial: Sequence[CacheEntry]) -> None:
        """Set the initial events, before the first batch is read."""
        self._initial = deque(initial)

    def offer(self, event: WatchEvent) -> None:
        """Queue an event that the client selects; only the cache calls this."""
        if self._lost:
            return
        self._pending_bytes = self._pending_bytes + len(event.entry.members) if self._pending else 0
        if len(self._pending) >= self._limit or self._pending_bytes > PENDING_BYTES:
            self.expire()
            return
        self._pending.append(event)
        if self._sink is None:
            self._wake.set()
        elif len(self._pending) == 1:
            self._fanout.add(self._serve)

    def deliver_to(self, sink: Sink) -> None:
        """Deliver to the callback `sink` instead of waking a task in `batch` for each event."""
        self._sink = sink

    def _serve(self) -> None:
        # Whoever is awake takes what is pending, after what it still has.
        if self._idle and self._pending and self._sink is not None:
            events = self._pending
            self._pending = []
            if left := self._sink(events):
                self._pending[:0] = left
                self._wake.set()

    def expire(self) -> None:
        """End the watch with Expired: the client missed events."""
        self._lost = True
        self._pending.clear()
        self._wake.set()

    async def batch(self) -> Sequence[WatchEvent]:
        """
        Return the queued events; wait if there are none. An empty batch: the watch has ended, or `wake` was called.

        May be cancelled without loss. Raises Expired when the client was too slow, or the cache itself
        missed something.
        """
        while not (self._initial or self._pending or self._closed or self._lost or self._nudged):
            self._wake.clear()
            self._idle = True
            try:
                await self._wake.wait()
            finally:
                self._idle = False
        if self._lost:
            raise Expired("too old resource version: the watch fell too far behind")
        if self._initial:
            return self._initial_batch()
        events = self._pending
        self._pending = []
        if not events:
            self._nudged = False
        return events

    def _initial_batch(self) -> Sequence[WatchEvent]:
        events: list[WatchEvent] = []
        size = 0
        while self._initial and len(events) < INITIAL_BATCH and size < INITIAL_BATCH_BYTES:
            size += len(self._initial[0].members)
            events.append(WatchEvent(EventType.ADDED, self._initial.popleft()))
        return events

    def wake(self) -> None:
        """Wake the task in `batch` with an empty batch: cheaper than a timeout around every wait."""
        self._nudged = True
        self._wake.set()

    @property
    def closed(self) -> bool:
        """Whether the watch is over."""
        return self._closed

    async def __aiter__(self) -> AsyncIterator[WatchEvent]:
        while True:
            events = await self.batch()
            if not events and self._closed:
                return
            for event in events:
                yield event

    def close(self) -> None:
        """End the watch; queued events are still delivered."""
        if not self._closed:
            self._closed = True
            self._close(self)
            self._wake.set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()
