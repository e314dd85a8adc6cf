"""Keeps a store's recent events in memory to serve watches and lists at past revisions.

The history is limited by event count and by size. A watcher that falls behind by more than the event limit
receives Compacted. Use this module only from the event loop's thread.
"""

import asyncio
from collections import deque
from collections.abc import AsyncIterator, Iterable, Iterator, Sequence
from itertools import takewhile

from edgekube.apiserver.store.base import Compacted, FutureRevision, Record, StoreEvent

MAX_EVENTS = 4096
"""The maximum number of events in the history, and in the queue of one watcher."""
MAX_BYTES = 4 << 20
"""The maximum total size of the values in the history."""


class _Watcher:
    """The state of one watch, which consists of its key prefix and its undelivered events."""

    __slots__ = ("lagging", "prefix", "waiting", "wake")

    def __init__(self, prefix: str) -> None:
        self.prefix = prefix
        self.waiting: deque[StoreEvent] = deque()
        self.wake = asyncio.Event()
        self.lagging = False


class WatchHistory:
    """Publishes events to watchers in revision order and keeps the most recent events.

    `revision` is the newest revision. Watches and lists can start at `compacted_revision` or later.
    """

    def __init__(self, revision: int, *, changes: int = MAX_EVENTS, size: int = MAX_BYTES) -> None:
        self.revision = revision
        self.compacted_revision = revision
        self._max_events = changes
        self._max_bytes = size
        self._history: deque[StoreEvent] = deque()
        self._bytes = 0
        self._watchers: dict[str, set[_Watcher]] = {}
        self._unaligned_prefixes: set[str] = set()
        """The watched prefixes that do not end in a slash."""
        self._closed = False

    def publish(self, changes: Sequence[StoreEvent], revision: int) -> None:
        """Record events, deliver them to the matching watchers and advance to `revision`.

        No event may be newer than `revision`.
        """
        for change in changes:
            self._history.append(change)
            self._bytes += _event_bytes(change)
            for watcher in self._watchers_of(change.record.key):
                self._enqueue(watcher, change)
        self.revision = revision
        while len(self._history) > self._max_events or (
            self._bytes > self._max_bytes and len(self._history) > 1
        ):
            evicted = self._history.popleft()
            self._bytes -= _event_bytes(evicted)
            self.compacted_revision = evicted.record.revision

    def _watchers_of(self, key: str) -> Iterator[_Watcher]:
        """Yield the watchers of a key. Looking up its prefixes avoids scanning unrelated watchers."""
        end = key.find("/")
        while end >= 0:
            yield from self._watchers.get(key[: end + 1], ())
            end = key.find("/", end + 1)
        for prefix in self._unaligned_prefixes:
            if key.startswith(prefix):
                yield from self._watchers[prefix]

    def _enqueue(self, watcher: _Watcher, change: StoreEvent) -> None:
        if len(watcher.waiting) >= self._max_events:
            watcher.waiting.clear()
            watcher.lagging = True
        if not watcher.lagging:
            watcher.waiting.append(change)
        watcher.wake.set()

    def restart(self, revision: int) -> None:
        """Discard all stored events and continue at `revision`. All open watches raise Compacted."""
        self.revision = self.compacted_revision = revision
        self._history.clear()
        self._bytes = 0
        for watchers in self._watchers.values():
            for watcher in watchers:
                watcher.lagging = True
                watcher.wake.set()

    def close(self) -> None:
        """End all watches."""
        self._closed = True
        for watchers in self._watchers.values():
            for watcher in watchers:
                watcher.wake.set()

    async def watch(self, prefix: str, *, after: int) -> AsyncIterator[Sequence[StoreEvent]]:
        """Yield batches of changes to the keys that start with `prefix`, in revision order.

        The iterator first yields the matching changes from the history, and then waits for new ones. It ends
        when the store is closed.

        Args:
            prefix: The prefix of the keys to watch.
            after: A store revision. Only changes with a higher revision are yielded.

        Raises:
            Compacted: The history no longer reaches back to `after`, or the caller fell too far behind. The
                caller must list the keys again.
        """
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
            self._unaligned_prefixes.add(prefix)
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
            self._unaligned_prefixes.discard(watcher.prefix)

    def events_after(self, revision: int) -> list[StoreEvent]:
        """Return all events that are newer than `revision`. Raise the same errors as `check`."""
        self.check(revision)
        newer = takewhile(lambda change: change.record.revision > revision, reversed(self._history))
        return list(newer)[::-1]

    def check(self, revision: int) -> None:
        """Raise Compacted or FutureRevision if the state at `revision` cannot be listed."""
        if revision > self.revision:
            raise FutureRevision(
                f"revision {revision} is in the future, the current revision is {self.revision}"
            )
        if revision < self.compacted_revision:
            raise Compacted(self.compacted_revision)

    def list_at(
        self, records: Iterable[Record], prefix: str, *, current_revision: int, target_revision: int
    ) -> list[Record]:
        """Reconstruct the records under `prefix` at a past revision by undoing later events.

        Args:
            records: All records under `prefix` at `current_revision`.
            current_revision: The revision at which `records` were read.
            target_revision: The past revision to reconstruct.

        Raises:
            Compacted: `target_revision` is no longer in the history.
        """
        if target_revision < self.compacted_revision:
            raise Compacted(self.compacted_revision)
        state = {record.key: record for record in records}
        for change in reversed(self._history):
            if target_revision < change.record.revision <= current_revision and change.record.key.startswith(
                prefix
            ):
                if change.previous is None:
                    state.pop(change.record.key, None)
                else:
                    state[change.record.key] = change.previous
        return [state[key] for key in sorted(state)]


def _event_bytes(change: StoreEvent) -> int:
    return len(change.record.value) + (len(change.previous.value) if change.previous else 0)
