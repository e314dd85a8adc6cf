"""Retention of Events, which are kept in memory: by age, and by their bytes, so that nobody fills it with them."""

from collections.abc import Callable
from time import monotonic
from typing import NamedTuple

from edgekube.api.resource import Key

EVENT_SECONDS = 3600.0
"""How long an Event is kept after its last change (kube-apiserver's --event-ttl); longer where no new one comes."""
EVENT_BYTES = 16 * 1024 * 1024
"""Bytes of all Events together."""
OVERHEAD_BYTES = 3072
"""What an Event costs besides its JSON: the copy in the watch cache, selectable fields, keys."""


class RetainedEvent(NamedTuple):
    """A stored Event: its revision, size, and when it was written (monotonic)."""

    revision: int
    size: int
    written: float


class EventRetention:
    """
    Chooses the Events to delete when one is written.

    These are the expired ones of its namespace, and beyond the limit the oldest of the namespace that holds most:
    whoever floods one namespace displaces only what is there.
    """

    def __init__(self, *, limit: int = EVENT_BYTES, clock: Callable[[], float] = monotonic) -> None:
        self._limit = limit
        self._clock = clock
        self._namespaces: dict[str, dict[Key, RetainedEvent]] = {}
        """By namespace, the oldest first."""
        self._sizes: dict[str, int] = {}
        self._size = 0

    def __contains__(self, key: Key) -> bool:
        return key in self._namespaces.get(key.namespace, ())

    def add(self, key: Key, revision: int, size: int) -> dict[Key, int]:
        """Note a written Event; return those to delete, with their revisions."""
        now = self._clock()
        self.discard(key)
        held = self._namespaces.setdefault(key.namespace, {})
        held[key] = RetainedEvent(revision, size + OVERHEAD_BYTES, now)
        self._sizes[key.namespace] = self._sizes.get(key.namespace, 0) + held[key].size
        self._size += held[key].size
        gone: dict[Key, int] = {}
        while (oldest := next(iter(held))) != key and held[oldest].written + EVENT_SECONDS <= now:
            gone[oldest] = self.discard(oldest)
        while self._size > self._limit:
            largest = max(self._sizes, key=self._sizes.__getitem__)
            oldest = next(iter(self._namespaces[largest]))
            if oldest == key:
                break
            gone[oldest] = self.discard(oldest)
        return gone

    def discard(self, key: Key) -> int:
        """Forget an Event; return its revision, 0 if it is not known."""
        event = self._namespaces.get(key.namespace, {}).pop(key, None)
        if event is None:
            return 0
        self._size -= event.size
        self._sizes[key.namespace] -= event.size
        if not self._namespaces[key.namespace]:
            del self._namespaces[key.namespace], self._sizes[key.namespace]
        return event.revision
