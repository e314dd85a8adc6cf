"""The asyncio front end of the SQLite store, which passes writes to the writer thread."""

import asyncio
import os
import sqlite3
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

from edgekube.api.resource import Durability
from edgekube.apiserver.store.base import (
    PAGE_BYTES,
    Record,
    RecordPage,
    Store,
    StoreDamaged,
    StoreError,
    StoreEvent,
    StoreUnavailable,
)
from edgekube.apiserver.store.preconditions import page_of
from edgekube.apiserver.store.sqlite import backup, integrity, schema
from edgekube.apiserver.store.sqlite.batch import PendingWrite, WriteBatch
from edgekube.apiserver.store.sqlite.database_file import lock, path_of, remove_logs
from edgekube.apiserver.store.sqlite.writer import (
    FLUSH_SECONDS,
    IDLE_SECONDS,
    MAX_BATCH,
    WriteCounters,
    WriterTask,
    WriterThread,
)
from edgekube.apiserver.store.watch_history import MAX_BYTES, MAX_EVENTS, WatchHistory

MAX_PENDING_WRITES = 8192
"""The maximum number of queued writes. Further writes are rejected, because the disk is too far behind."""


def open_store(url: str) -> Store:
    """Open the store at a `sqlite:///path` URL, creating the file if necessary.

    Raises:
        StoreDamaged: The file has lost data, or is missing although it existed before.
        StoreUnavailable: The file cannot be opened or is in use.
    """
    return SqliteStore(path_of(url))


class SqliteStore:
    """A store in a SQLite file, which only one process may have open.

    `changes` is the maximum number of events in the watch history, and `size` is their maximum size in bytes.
    `flush` is the number of seconds for which a write with `Durability.SOFT` may wait before it is synced to
    disk. `idle` is the number of seconds without a commit after which the write-ahead log is checkpointed.
    """

    def __init__(
        self,
        path: Path,
        *,
        changes: int = MAX_EVENTS,
        size: int = MAX_BYTES,
        flush: float = FLUSH_SECONDS,
        idle: float = IDLE_SECONDS,
    ) -> None:
        self._path = path
        self._lock = lock(path)
        self._reader: sqlite3.Connection | None = None
        try:
            self.repair = _prepare(path)
            """A description of the damage that was repaired when the store was opened, or "" for none."""
            with integrity.translating_errors(path):
                self._writer = WriterThread(path, self._deliver_soon, flush=flush, idle=idle)
            self._reader = schema.connect(path)
        except BaseException:
            os.close(self._lock)
            raise
        self._history = WatchHistory(self._writer.revision, changes=changes, size=size)
        self._loop: asyncio.AbstractEventLoop | None = None
        self._waiting = 0
        self._unsubmitted_writes: list[PendingWrite] = []
        self._writer.start()

    @property
    def counters(self) -> WriteCounters:
        """The write statistics since the store was opened."""
        return self._writer.counters

    async def get(self, key: str) -> Record | None:
        """Return the current record of `key`, or None if the key does not exist."""
        reader = self._check_open()
        try:
            return self._writer.volatile.get(key) or schema.read(reader, key)
        except sqlite3.Error as error:
            raise StoreUnavailable(f"{self._path}: {error}") from error

    async def list(self, prefix: str, *, limit: int = 0, after: str = "", revision: int = 0) -> RecordPage:
        """Return the records under `prefix` in key order. See `Store.list` for the arguments."""
        if not revision:
            page: RecordPage = await self._run_on_writer(
                lambda writer: _page(writer, prefix, after=after, limit=limit)
            )
            return page
        self._check_open()
        self._history.check(revision)
        everything: RecordPage = await self._run_on_writer(
            lambda writer: _page(writer, prefix, after="", limit=0)
        )
        past = self._history.list_at(
            everything.records, prefix, current_revision=everything.revision, target_revision=revision
        )
        return page_of(past, after=after, limit=limit, revision=revision)

    async def put(
        self, key: str, value: bytes, *, expected: int, durability: Durability = Durability.DURABLE
    ) -> Record:
        """Write a value, and return once it has the requested durability. See `Store.put`."""
        return await self._queue_write(key, value, expected, durability)

    async def delete(self, key: str, *, expected: int, durability: Durability = Durability.DURABLE) -> Record:
        """Delete a key, and return once the deletion has the requested durability. See `Store.delete`."""
        return await self._queue_write(key, None, expected, durability)

    def _queue_write(
        self, key: str, value: bytes | None, expected: int, durability: Durability
    ) -> Awaitable[Record]:
        # A coroutine that had the future in a variable would form a reference cycle with its exception.
        self._check_open()
        if self._waiting >= MAX_PENDING_WRITES:
            raise StoreUnavailable("too many writes to the store are pending")
        future: asyncio.Future[Record] = self._event_loop().create_future()
        self._waiting += 1
        if not self._unsubmitted_writes:
            # All writes of one event loop iteration are sent to the writer thread together and share a
            # commit.
            self._event_loop().call_soon(self._submit_writes)
        self._unsubmitted_writes.append(PendingWrite(key, value, expected, durability, future))
        return future

    def _submit_writes(self) -> None:
        pending = self._unsubmitted_writes
        self._unsubmitted_writes = []
        for start in range(0, len(pending), MAX_BATCH):
            self._writer.submit(pending[start : start + MAX_BATCH])

    def watch(self, prefix: str, *, after: int) -> AsyncIterator[Sequence[StoreEvent]]:
        """Yield batches of changes after revision `after`. The history does not survive a restart."""
        return self._history.watch(prefix, after=after)

    async def revision(self) -> int:
        """Return the current revision."""
        self._check_open()
        return self._history.revision

    async def snapshot(self, path: Path) -> int:
        """Write a backup without blocking writes. Values that exist only in memory are not included."""
        pinned, revision = await self._run_on_writer(
            lambda writer: (_open_snapshot(self._path, writer.state), writer.revision)
        )
        await asyncio.to_thread(backup.copy_to, pinned, path, source_path=self._path)
        return int(revision)

    async def close(self) -> None:
        """Finish the queued writes, sync them to disk and close the file."""
        if self._reader is None:
            return
        reader = self._reader
        self._reader = None
        self._event_loop()
        self._submit_writes()
        self._writer.stop()
        await asyncio.to_thread(self._writer.join)
        reader.close()
        os.close(self._lock)
        # The writer thread has queued its last results on the event loop. Yield once, so that they are
        # processed before the watch history closes.
        await asyncio.sleep(0)
        self._history.close()

    def _check_open(self) -> sqlite3.Connection:
        if self._reader is None or not self._writer.is_alive():
            raise StoreUnavailable("the store is closed")
        return self._reader

    def _event_loop(self) -> asyncio.AbstractEventLoop:
        if self._loop is None:
            self._loop = asyncio.get_running_loop()
        return self._loop

    def _run_on_writer(self, run: Callable[[WriterThread], Any]) -> Awaitable[Any]:
        """Run a function on the writer thread between two commits and return its result."""
        self._check_open()
        loop = self._event_loop()
        future: asyncio.Future[Any] = loop.create_future()
        self._submit_writes()
        self._writer.submit(
            WriterTask(run, lambda result, error: self._call_on_loop(_resolve_future, future, result, error))
        )
        return future

    def _call_on_loop(self, function: Callable[..., None], *args: object) -> None:
        """Schedule a call on the event loop from the writer thread."""
        assert self._loop is not None
        if not self._loop.is_closed():
            self._loop.call_soon_threadsafe(function, *args)

    def _deliver_soon(self, batch: WriteBatch) -> None:
        self._call_on_loop(self._deliver, batch)

    def _deliver(self, batch: WriteBatch) -> None:
        """Publish the events of committed writes, and then wake up the tasks that wait for those writes."""
        self._waiting -= len(batch.outcomes)
        changes = batch.changes()
        if changes:
            self._history.publish(changes, changes[-1].record.revision)
        for outcome in batch.outcomes:
            _resolve_future(
                outcome.write.future, outcome.change.record if outcome.change else None, outcome.error
            )


def _resolve_future(future: "asyncio.Future[Any]", result: Any, error: StoreError | None) -> None:
    if future.done():
        return
    if error is not None:
        future.set_exception(error)
    else:
        future.set_result(result)


def _page(writer: WriterThread, prefix: str, *, after: str, limit: int) -> RecordPage:
    """Build one page of a key listing from the database rows and the memory-only values.

    This function runs on the thread that writes to the database.
    """
    found: list[Record] = []
    size = 0
    with closing(schema.scan_range(writer.connection, prefix, after=after)) as rows:
        for row in rows:
            found.append(row)
            # The record after the end of the page shows that there are more.
            if limit and len(found) > limit:
                break
            size += len(row.value)
            if limit and size >= PAGE_BYTES:
                limit = len(found)
    volatile = {
        key: value for key, value in writer.volatile.items() if key.startswith(prefix) and key > after
    }
    merged = {record.key: record for record in found} | volatile
    records = [merged[key] for key in sorted(merged)]
    if not limit or len(records) <= limit:
        return RecordPage(records, writer.revision)
    last = records[limit - 1].key
    only_volatile = sum(key > last and schema.read(writer.connection, key) is None for key in volatile)
    remaining = schema.count_range(writer.connection, prefix, after=last) + only_volatile
    return RecordPage(records[:limit], writer.revision, more=True, remaining=remaining)


def _prepare(path: Path) -> str:
    """Create a new database or verify an existing one, and describe the damage that was repaired."""
    integrity.check_not_lost(path)
    if not path.exists():
        remove_logs(path)
        backup.write_new(path, (), 0)
        return ""
    with integrity.open_verified(path) as connection:
        fault = integrity.find_structure_fault(connection, path)
    # This closes the file, which would release the POSIX locks of an open connection.
    fault = fault or integrity.find_header_fault(path)
    if not fault:
        return ""
    backup.rebuild(path)
    return f"{path} was rebuilt from its rows without losing data, because it was damaged: {fault}"


def _open_snapshot(path: Path, state: schema.State) -> sqlite3.Connection:
    """Return a connection with a read transaction that keeps seeing the file's current state.

    Raises:
        StoreDamaged: The file does not have `state`, which is the state that the last commit recorded.
    """
    with integrity.translating_errors(path), ExitStack() as on_error:
        connection = on_error.enter_context(closing(schema.open_read_only(path)))
        connection.execute("BEGIN")
        if schema.read_state(connection, path) != state:
            raise StoreDamaged(f"{path} is damaged: it has lost changes while the store was running")
        on_error.pop_all()
    return connection
