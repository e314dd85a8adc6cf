"""In-memory store: nothing outlives the process. For tests, and for trying things out."""

from bisect import bisect_left, bisect_right, insort
from collections.abc import AsyncIterator, Iterable, Sequence
from pathlib import Path

from edgekube.api.resource import Durability
from edgekube.store.base import Record, RecordPage, Store, StoreEvent, StoreUnavailable
from edgekube.store.preconditions import check_existing, check_revision, page_of
from edgekube.store.watch_history import MAX_BYTES, MAX_EVENTS, WatchHistory


def open_store(_url: str) -> Store:
    """Open an empty store; the URL says nothing more."""
    return MemoryStore()


class MemoryStore:
    """A dict with revisions that begins with `records`; `changes` and `size` bound the history."""

    def __init__(
        self, records: Iterable[Record] = (), *, changes: int = MAX_EVENTS, size: int = MAX_BYTES
    ) -> None:
        self._records: dict[str, Record] = {record.key: record for record in records}
        self._keys: list[str] = sorted(self._records)
        newest = max((record.revision for record in self._records.values()), default=1)
        self._feed = WatchHistory(newest, changes=changes, size=size)
        self._closed = False

    async def get(self, key: str) -> Record | None:
        """Return the current record of `key`."""
        self._usable()
        return self._records.get(key)

    async def list(self, prefix: str, *, limit: int = 0, after: str = "", revision: int = 0) -> RecordPage:
        """Return records under `prefix`, in key order."""
        self._usable()
        now = self._feed.revision
        if revision:
            self._feed.check(revision)
            past = self._feed.list_at(self._under(prefix, 0), prefix, now=now, then=revision)
            return page_of(past, after=after, limit=limit, revision=revision)
        start = bisect_right(self._keys, after) if after else 0
        return page_of(self._under(prefix, start), after="", limit=limit, revision=now)

    def _under(self, prefix: str, start: int) -> Sequence[Record]:
        found: list[Record] = []
        for index in range(max(start, bisect_left(self._keys, prefix)), len(self._keys)):
            key = self._keys[index]
            if not key.startswith(prefix):
                break
            found.append(self._records[key])
        return found

    async def put(
        self, key: str, value: bytes, *, expected: int, durability: Durability = Durability.DURABLE
    ) -> Record:
        """Write; every class is as durable as memory is."""
        del durability
        self._usable()
        current = self._records.get(key)
        check_revision(key, current, expected)
        revision = self._feed.revision + 1
        record = Record(key, value, revision, current.create_revision if current else revision)
        self.apply(StoreEvent(record, current))
        return record

    async def delete(self, key: str, *, expected: int, durability: Durability = Durability.DURABLE) -> Record:
        """Delete; every class is as durable as memory is."""
        del durability
        self._usable()
        current = check_existing(key, self._records.get(key), expected)
        revision = self._feed.revision + 1
        record = Record(key, current.value, revision, current.create_revision)
        self.apply(StoreEvent(record, current, deleted=True))
        return record

    def apply(self, event: StoreEvent) -> None:
        """Make a change that was decided already, here or in the store of which this is a copy."""
        record = event.record
        key = event.record.key
        previous = self._records.get(key)
        if event.deleted:
            del self._records[key], self._keys[bisect_left(self._keys, key)]
        else:
            if previous is None:
                insort(self._keys, key)
            self._records[key] = record
        self._feed.publish([StoreEvent(record, previous, event.deleted)], record.revision)

    def replace(self, page: RecordPage) -> None:
        """Become a copy of another store; watches end with Compacted."""
        self._records = {record.key: record for record in page.records}
        self._keys = sorted(self._records)
        self._feed.restart(page.revision)

    def watch(self, prefix: str, *, after: int) -> AsyncIterator[Sequence[StoreEvent]]:
        """Yield batches of changes after revision `after`."""
        return self._feed.watch(prefix, after=after)

    async def revision(self) -> int:
        """Return the current revision."""
        self._usable()
        return self._feed.revision

    async def snapshot(self, path: Path) -> int:
        """Write all records in the layout of the embedded store, which can be opened from it."""
        self._usable()
        from edgekube.store.sqlite.backup import write_new  # noqa: PLC0415 - seldom used

        write_new(path, self._records.values(), self._feed.revision)
        return self._feed.revision

    async def close(self) -> None:
        """End every watch."""
        self._closed = True
        self._feed.close()

    def _usable(self) -> None:
        if self._closed:
            raise StoreUnavailable("the store is closed")
