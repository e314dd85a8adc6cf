"""Implements one client's watch as a filter and a bounded queue.

The cache fills the queue, and the client's task empties it.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import dataclass
from typing import Self

from edgekube.api.errors import Expired
from edgekube.api.selectors import ANY_FIELDS, EVERYTHING, FieldMatcher, LabelMatcher
from edgekube.apiserver.cache.entry import CacheEntry
from edgekube.apiserver.cache.event import CacheEvent, EventType, InitialEvent, WatchEvent
from edgekube.apiserver.cache.fanout import WatcherQueue

INITIAL_BATCH = 64
"""The maximum number of initial objects per batch, so that a large list is not encoded at once."""
BATCH_BYTES = 128 * 1024
"""A batch exceeds this size by at most one event, because each watch may convert its own copy of it."""


Sink = Callable[[Sequence[WatchEvent]], Sequence[WatchEvent] | None]
"""A callback that delivers events. It returns the events that the watcher's task must deliver instead."""


@dataclass(frozen=True, slots=True)
class WatchFilter:
    """The namespace, name and selectors of a watch. An empty namespace or name matches all."""

    namespace: str = ""
    name: str = ""
    labels: LabelMatcher = EVERYTHING
    fields: FieldMatcher = ANY_FIELDS

    @property
    def has_selectors(self) -> bool:
        """Whether the watch selects objects by name, label or field, and not only by namespace."""
        return bool(self.name) or not (self.labels.empty and self.fields.empty)

    def matches(self, entry: CacheEntry | None) -> bool:
        """Return True if a cached object matches the watch's namespace, name and selectors.

        If `entry` is None, the result is False.
        """
        return (
            entry is not None
            and (not self.namespace or entry.namespace == self.namespace)
            and (not self.name or entry.name == self.name)
            and self.fields.matches(entry.fields)
            and self.labels.matches(entry.labels)
        )

    def event(self, cache_event: CacheEvent) -> WatchEvent | None:
        """Return the watch event that the client receives for a change to a cached object.

        The result is None if the change does not affect this watch.
        """
        return cache_event.watch_event(
            before=self.matches(cache_event.previous), now=self.matches(cache_event.entry)
        )

    def exact(self, key: str) -> str | None:
        """Return the value that this watch's field selector requires for the field `key`, if any."""
        if key == "metadata.name" and self.name:
            return self.name
        if key == "metadata.namespace" and self.namespace:
            return self.namespace
        return self.fields.exact(key)


class Watcher:
    """A stream of watch events for one client.

    To read the events, iterate over the watcher or call `batch`. When used as a context manager, the watcher
    closes the watch on exit.

    The initial events, which describe the existing objects, come first and never share a batch with later
    events. When all of them have been delivered, `synced` becomes true. A client that requested initial
    events then gets an `initial-events-end` bookmark whose resourceVersion is `revision`.
    """

    __slots__ = (
        "_close",
        "_closed",
        "_current",
        "_expired",
        "_fanout",
        "_idle",
        "_initial",
        "_limit",
        "_on_overflow",
        "_overdue",
        "_pending",
        "_sink",
        "_wake",
        "_wake_requested",
        "filter",
    )

    def __init__(
        self,
        watch_filter: WatchFilter,
        *,
        initial: Sequence[CacheEntry],
        limit: int,
        fanout: WatcherQueue,
        current: Callable[[], int],
        close: Callable[["Watcher"], None],
    ) -> None:
        self.filter = watch_filter
        self._initial = deque(initial)
        self._pending: list[WatchEvent] = []
        self._overdue = -1
        """The revision up to which events must be taken before the next call of `expire_if_stalled`."""
        self._limit = limit
        self._fanout = fanout
        self._current = current
        self._close = close
        self._wake = asyncio.Event()
        self._closed = False
        self._expired = False
        self._wake_requested = False
        self._idle = False
        """Whether a task is waiting in `batch`, which means that all earlier events were delivered."""
        self._sink: Sink | None = None
        self._on_overflow: Callable[[], None] | None = None

    @property
    def synced(self) -> bool:
        """Whether the watch has delivered the initial events for all objects that already existed."""
        return not (self._initial or self._expired)

    @property
    def revision(self) -> int:
        """The revision up to which all events were delivered.

        After the initial events have been delivered, bookmark events report this revision.
        """
        return self._pending[0].entry.revision - 1 if self._pending else self._current()

    def begin_with(self, initial: Sequence[CacheEntry]) -> None:
        """Set the existing objects that this watch sends first. Call this before reading any event."""
        self._initial = deque(initial)

    def offer(self, event: WatchEvent) -> None:
        """Queue an event that matches the client's selectors. Only the watch cache calls this."""
        if self._expired:
            return
        if len(self._pending) >= self._limit:
            self.expire()
            return
        self._pending.append(event)
        if self._sink is None:
            self._wake.set()
        elif len(self._pending) == 1:
            self._fanout.add(self._deliver_pending)

    def deliver_to(self, sink: Sink, *, on_overflow: Callable[[], None] | None = None) -> None:
        """Pass future watch events directly to the callback `sink`.

        This avoids waking, for every event, the asyncio task that reads this watch. The callback
        `on_overflow` is called if `expire_if_stalled` ends the watch.
        """
        self._on_overflow = on_overflow
        self._sink = sink

    def _deliver_pending(self) -> None:
        # If the task is busy, it takes the pending events itself after its current batch.
        if self._idle and self._pending and self._sink is not None:
            events = self._pending
            self._pending = []
            if undelivered := self._sink(events):
                self._pending[:0] = undelivered
                self._wake.set()

    def expire(self) -> None:
        """End the watch with an Expired error, because the client has missed events."""
        self._expired = True
        self._initial.clear()
        self._pending.clear()
        self._wake.set()

    def expire_if_stalled(self) -> None:
        """End the watch if an event that was queued at the previous call is still waiting for the client."""
        if self._pending and not self._idle and self._pending[0].entry.revision <= self._overdue:
            self.expire()
            if self._on_overflow is not None:
                self._on_overflow()
        self._overdue = self._current()

    async def batch(self) -> Sequence[WatchEvent]:
        """Return the next queued watch events, or wait for some if there are none.

        Canceling the call loses no events.

        Returns:
            The next batch. It is empty if the watch has ended or the `wake` method interrupted the wait.

        Raises:
            Expired: The client was too slow, or the watch cache itself missed changes.
        """
        while not (self._initial or self._pending or self._closed or self._expired or self._wake_requested):
            self._wake.clear()
            self._idle = True
            try:
                await self._wake.wait()
            finally:
                self._idle = False
        if self._expired:
            raise Expired("too old resource version: the watch fell too far behind")
        if self._initial:
            return self._initial_batch()
        count = 0
        size = 0
        while count < len(self._pending) and size < BATCH_BYTES:
            size += self._pending[count].size
            count += 1
        events = self._pending[:count]
        del self._pending[:count]
        if not events:
            self._wake_requested = False
        return events

    async def pace(self) -> None:
        """Wait until this watcher may encode a large batch. One watcher may do so per event loop iteration.

        A connection that exceeds the output budget frees its memory only in a later iteration. Without this
        wait, hundreds of watches could each copy a large event before any of them is closed.
        """
        async with self._fanout.large_batches:
            await asyncio.sleep(0)

    def _initial_batch(self) -> Sequence[WatchEvent]:
        events: list[WatchEvent] = []
        size = 0
        while self._initial and len(events) < INITIAL_BATCH and size < BATCH_BYTES:
            size += len(self._initial[0].members)
            events.append(InitialEvent(EventType.ADDED, self._initial.popleft()))
        return events

    def wake(self) -> None:
        """Make the `batch` method, which waits for this watch's next events, return with no events.

        This is cheaper than setting a timeout on every call to `batch`.
        """
        self._wake_requested = True
        self._wake.set()

    @property
    def closed(self) -> bool:
        """Whether the watch is closed."""
        return self._closed

    async def __aiter__(self) -> AsyncIterator[WatchEvent]:
        while True:
            events = await self.batch()
            if not events and self._closed:
                return
            for event in events:
                yield event

    def close(self) -> None:
        """Close the watch. Events that are already queued are still delivered."""
        if not self._closed:
            self._closed = True
            self._close(self)
            self._wake.set()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_exc: object) -> None:
        self.close()
