"""Limits the age and total size of Events, so that they cannot fill the memory in which they are kept."""

from collections.abc import Callable
from time import monotonic
from typing import NamedTuple

from edgekube.api.resource import Key

EVENT_TTL_SECONDS = 3600.0
"""The time that an Event is kept after its last change (--event-ttl in kube-apiserver).

Expired Events are deleted only when a new Event is written to their namespace.
"""
EVENT_BYTES = 24 * 1024 * 1024
"""The maximum total footprint of all Events."""


class RetainedEvent(NamedTuple):
    """The revision and size of a stored Event, and the monotonic time at which it was written."""

    revision: int
    size: int
    written: float


class EventRetention:
    """Selects the Events to delete when a new Event is written.

    Expired Events in the same namespace are always deleted. If the total size is over the limit, the oldest
    Events of the largest namespace are deleted too. A flood of Events in one namespace therefore only
    displaces Events of that namespace.
    """

    def __init__(self, *, limit: int = EVENT_BYTES, clock: Callable[[], float] = monotonic) -> None:
        self._limit = limit
        self._clock = clock
        self._namespaces: dict[str, dict[Key, RetainedEvent]] = {}
        """The Events of each namespace, oldest first."""
        self._sizes: dict[str, int] = {}
        self._size = 0

    def __contains__(self, key: Key) -> bool:
        return key in self._namespaces.get(key.namespace, ())

    def add(self, key: Key, revision: int, size: int) -> dict[Key, int]:
        """Record a written Event and return the Events to delete.

        Args:
            size: The footprint of the Event, in bytes.

        Returns:
            The revision of each Event to delete, by key.
        """
        now = self._clock()
        self.discard(key)
        events = self._namespaces.setdefault(key.namespace, {})
        events[key] = RetainedEvent(revision, size, now)
        self._sizes[key.namespace] = self._sizes.get(key.namespace, 0) + events[key].size
        self._size += events[key].size
        evicted: dict[Key, int] = {}
        while (oldest := next(iter(events))) != key and events[oldest].written + EVENT_TTL_SECONDS <= now:
            evicted[oldest] = self.discard(oldest)
        while self._size > self._limit:
            largest = max(self._sizes, key=self._sizes.__getitem__)
            oldest = next(iter(self._namespaces[largest]))
            if oldest == key:
                break
            evicted[oldest] = self.discard(oldest)
        return evicted

    def discard(self, key: Key) -> int:
        """Stop tracking an Event. Return its revision, or 0 if it was not tracked."""
        event = self._namespaces.get(key.namespace, {}).pop(key, None)
        if event is None:
            return 0
        self._size -= event.size
        self._sizes[key.namespace] -= event.size
        if not self._namespaces[key.namespace]:
            del self._namespaces[key.namespace], self._sizes[key.namespace]
        return event.revision
