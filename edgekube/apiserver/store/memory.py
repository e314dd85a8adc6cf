"""An in-memory store for tests and experiments. Its contents are lost when the process exits."""

from bisect import bisect_left, bisect_right, insort
from collections.abc import AsyncIterator, Iterable, Sequence
from pathlib import Path

from edgekube.api.resource import Durability
from edgekube.apiserver.store.base import Record, RecordPage, Store, StoreEvent, StoreUnavailable
from edgekube.apiserver.store.checksums import check_undamaged
from edgekube.apiserver.store.preconditions import check_existing, check_revision, page_of
from edgekube.apiserver.store.watch_history import MAX_BYTES, MAX_EVENTS, WatchHistory


def open_store(_url: str) -> Store:
    """Open an empty in-memory store. The URL is ignored."""
    return MemoryStore()


class MemoryStore:
    """A store that keeps its records in a dictionary, starting with `records`.

    `changes` and `size` limit the watch history, in events and in bytes.
    """

    def __init__(
        self, records: Iterable[Record] = (), *, changes: int = MAX_EVENTS, size: int = MAX_BYTES
    ) -> None:
        self._records: dict[str, Record] = {record.key: record for record in records}
        self._keys: list[str] = sorted(self._records)
        newest = max((record.revision for record in self._records.values()), default=1)
        self._history = WatchHistory(newest, changes=changes, size=size)
        self._closed = False

    async def get(self, key: str) -> Record | None:
        """Return the current record of `key`, or None if the key does not exist."""
        self._check_open()
        return self._records.get(key)

    async def list(self, prefix: str, *, limit: int = 0, after: str = "", revision: int = 0) -> RecordPage:
        """Return the records under `prefix` in key order. See `Store.list` for the arguments."""
        self._check_open()
        now = self._history.revision
        if revision:
            self._history.check(revision)
            past = self._history.list_at(
                self._records_under(prefix, 0), prefix, current_revision=now, target_revision=revision
            )
            return page_of(past, after=after, limit=limit, revision=revision)
        start = bisect_right(self._keys, after) if after else 0
        return page_of(self._records_under(prefix, start), after="", limit=limit, revision=now)

    def _records_under(self, prefix: str, start: int) -> Sequence[Record]:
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
        """Write a value if the key has the expected revision. `durability` is ignored. See `Store.put`."""
        del durability
        self._check_open()
        current = self._records.get(key)
        check_revision(key, current, expected)
        revision = self._history.revision + 1
        record = Record(key, value, revision, current.create_revision if current else revision)
        self.apply(StoreEvent(record, current))
        return record

    async def delete(self, key: str, *, expected: int, durability: Durability = Durability.DURABLE) -> Record:
        """Delete a key if it has the expected revision. `durability` is ignored. See `Store.delete`."""
        del durability
        self._check_open()
        current = check_existing(key, self._records.get(key), expected)
        revision = self._history.revision + 1
        record = Record(key, current.value, revision, current.create_revision, current.damage)
        self.apply(StoreEvent(record, current, deleted=True))
        return record

    def apply(self, event: StoreEvent) -> None:
        """Apply a change without checking the key's revision.

        This is used, for example, to replicate the changes of another store.
        """
        record = event.record
        key = event.record.key
        previous = self._records.get(key)
        if event.deleted:
            del self._records[key], self._keys[bisect_left(self._keys, key)]
        else:
            if previous is None:
                insort(self._keys, key)
            self._records[key] = record
        self._history.publish([StoreEvent(record, previous, event.deleted)], record.revision)

    def replace(self, page: RecordPage) -> None:
        """Replace all contents with the records in `page`, which come from another store.

        Open watches raise Compacted, so their callers must list the keys again.
        """
        self._records = {record.key: record for record in page.records}
        self._keys = sorted(self._records)
        self._history.restart(page.revision)

    def watch(self, prefix: str, *, after: int) -> AsyncIterator[Sequence[StoreEvent]]:
        """Yield batches of changes that are newer than revision `after`."""
        return self._history.watch(prefix, after=after)

    async def revision(self) -> int:
        """Return the current revision."""
        self._check_open()
        return self._history.revision

    async def snapshot(self, path: Path) -> int:
        """Write a backup in the SQLite store's format, so that the SQLite store can open it."""
        self._check_open()
        from edgekube.apiserver.store.sqlite.backup import write_new  # noqa: PLC0415 - rarely used

        check_undamaged(self._records.values())
        write_new(path, self._records.values(), self._history.revision)
        return self._history.revision

    async def close(self) -> None:
        """Close the store and end all watches."""
        self._closed = True
        self._history.close()

    def _check_open(self) -> None:
        if self._closed:
            raise StoreUnavailable("the store is closed")
