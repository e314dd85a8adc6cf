"""
Recent events of a store, in memory: serves watches, and lists at a past revision.

Belongs to the event loop's thread. Bounded by number and by bytes; a watcher that has more than the
bound waiting is cut off with Compacted.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence

from edgekube.store.base import Compacted, FutureRevision, Record, StoreEvent

MAX_EVENTS = 4096
"""How many changes are kept, and may wait for one watcher."""
MAX_BYTES = 4 << 20
"""How many bytes of values are kept."""


class _Watcher:
    """One watch: its prefix and the events it has yet to deliver."""

    __slots__ = ("lagging", "prefix", "waiting", "wake")

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.waiting: deque[StoreEvent] = deque()
        self.wake = asyncio.Event()
        self.lagging = False


class WatchHistory:
    """
    Publishes events in revision order, and keeps the last of them.

    `revision` is the newest one; watches and lists can begin at `compacted_revision` or later.
    """

    def __init__(self, revision: int, *, changes: int = MAX_EVENTS, size: int = MAX_BYTES) -> None:
        self.revision = revision
        self.compacted_revision = revision
        self._limit = changes
        self._size = size
        self._history: deque[StoreEvent] = deque()
        self._bytes = 0
        self._watchers: dict[str, set[_Watcher]] = {}
        self._odd: set[str] = set()
        """Watched prefixes that do not end in a slash."""
        self._closed = False

    def publish(self, changes: Sequence[StoreEvent], revision: int) -> None:
        """Add events, the last at or before `revision`, and hand them to the watches of their keys."""
        for change in changes:
            self._history.append(change)
            self._bytes += _weight(change)
            for watcher in self._concerned(change.record.key):
                self._hand(watcher, change)
        self.revision = revision
        while len(self._history) > self._limit or (self._bytes > self._size and len(self._history) > 1):
            gone = self._history.popleft()
            self._bytes -= _weight(gone)
            self.compacted_revision = gone.record.revision

    def _concerned(self, key: str) -> Iterator[_Watcher]:
        """Yield the watches of a key, found by the key's own prefixes, however many watch other keys."""
        end = key.find("/")
        while end >= 0:
            yield from self._watchers.get(key[: end + 1], ())
            end = key.find("/", end + 1)
        for prefix in self._odd:
            if key.startswith(prefix):
                yield from self._watchers[prefix]

    def _hand(self, watcher: _Watcher, change: StoreEvent) -> None:
        if len(watcher.waiting) >= self._limit:
            watcher.waiting.clear()
            watcher.lagging = True
        if not watcher.lagging:
            watcher.waiting.append(change)
        watcher.wake.set()

    def restart(self, revision: int) -> None:
        """Go on at `revision` without knowing what led there: every watch ends with Compacted."""
        self.revision = self.compacted_revision = revision
        self._history.clear()
        self._bytes = 0
        for watchers in self._watchers.values():
            for watcher in watchers:
                watcher.lagging = True
                watcher.wake.set()

    def close(self) -> None:
        """End every watch."""
        self._closed = True
        for watchers in self._watchers.values():
            for watcher in watchers:
                watcher.wake.set()

    async def watch(self, prefix: str, *, after: int) -> AsyncIterator[Sequence[StoreEvent]]:
        """Watch as `Store.watch` does; the iterator ends when the store is closed."""
        if after < self.compacted_revision:
            raise Compacted(self.compacted_revision)
        watcher = _Watcher(prefix)
        watcher.waiting.extend(
            change
            for change in self._history
            if change.record.revision > after and change.record.key.startswith(prefix)
        )
        self._watchers.setdefault(prefix, set()).add(watcher)
        if not prefix.endswith("/"):
            self._odd.add(prefix)
        try:
            while True:
                if watcher.lagging:
                    raise Compacted(self.compacted_revision)
                if watcher.waiting:
                    batch = [change for change in watcher.waiting if change.record.revision > after]
                    watcher.waiting.clear()
                    if batch:
                        yield batch
                    continue
                if self._closed:
                    return
                watcher.wake.clear()
                await watcher.wake.wait()
        finally:
            self._forget(watcher)

    def _forget(self, watcher: _Watcher) -> None:
        watchers = self._watchers[watcher.prefix]
        watchers.discard(watcher)
        if not watchers:
            del self._watchers[watcher.prefix]
            self._odd.discard(watcher.prefix)

    def check(self, revision: int) -> None:
        """Raise Compacted or FutureRevision unless the state as of `revision` can be listed."""
        if revision > self.revision:
            raise FutureRevision(f"revision {revision} is yet to come; now is {self.revision}")
        if revision < self.compacted_revision:
            raise Compacted(self.compacted_revision)

    def list_at(self, records: Iterable[Record], prefix: str, *, now: int, then: int) -> list[Record]:
        """
        Return all records under `prefix` as of revision `then`, given all those as of `now`.

        Raises Compacted.
        """
        if then < self.compacted_revision:
            raise Compacted(self.compacted_revision)
        state = {record.key: record for record in records}
        for change in reversed(self._history):
            if then < change.record.revision <= now and change.record.key.startswith(prefix):
                if change.previous is None:
                    state.pop(change.record.key, None)
                else:
                    state[change.record.key] = change.previous
        return [state[key] for key in sorted(state)]


def _weight(change: StoreEvent) -> int:
    return len(change.record.value) + (len(change.previous.value) if change.previous else 0)
