"""
Writer thread with group commit: writes that wait become one batch, committed once.

While a commit syncs, the next batch gathers, so concurrent writers share one sync without anybody
waiting on purpose. How sure a commit is depends on what is in it:

* anything DURABLE: `synchronous=FULL`, the log is on flash before the answers go out;
* SOFT only: `synchronous=NORMAL`, the commit is written into the log file but not synced. The
  kernel has it, so killing the process loses nothing. The next durable commit syncs the same log,
  or this thread does after `flush` seconds. A power cut loses at most the unsynced end of the log:
  SQLite drops it as a whole (WAL frames are chained by checksum), so what survives is a state that was;
* VOLATILE or DEFERRED only: no commit at all. The newest values of the latter get one every DEFER_SECONDS.

Revisions are given away only below a mark that is on flash already, and reading a file begins
above its mark: so no crash makes a revision happen twice, not even those of lost or volatile writes.
"""

import logging
import math
import os
import queue
import sqlite3
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from edgekube.store.base import Record, StoreError, StoreUnavailable
from edgekube.store.sqlite import rows
from edgekube.store.sqlite.batch import PendingWrite, WriteBatch, WriteOutcome, plan_batch

log = logging.getLogger(__name__)

REVISION_BLOCK = 10_000
"""Revisions reserved at a time."""
MAX_BATCH = 512
"""Writes in one commit at most."""
FLUSH_SECONDS = 2.0
"""Seconds that a soft write may stay unsynced."""
DEFER_SECONDS = 60.0


FAILURES = (sqlite3.Error, OSError, ValueError, OverflowError, MemoryError)
"""What SQLite's module raises; the others of values that it cannot take, and of a board without memory."""


@dataclass(frozen=True, slots=True)
class WriterTask:
    """A function to run on the writer thread between commits, after all earlier writes; `answer` gets result or error."""

    run: Callable[["WriterThread"], Any]
    answer: Callable[[Any, StoreError | None], None]


class _Stop:
    """Asks the thread to end."""


Item = list[PendingWrite] | WriterTask | _Stop


@dataclass(slots=True)
class WriteCounters:
    """Counters of writes since the store was opened."""

    commits: int = 0
    """Transactions written to the log."""
    synced: int = 0
    """Of these, the ones that waited for the flash."""
    flushes: int = 0
    """Syncs of soft writes by the clock."""
    writes: int = 0
    """Acknowledged puts and deletes, of every class."""
    lookups: int = 0
    """How often the file was asked for the rows of a group."""


class WriterThread(threading.Thread):
    """Owns the writing connection and the volatile values; `deliver` is called on this thread, in revision order."""

    def __init__(
        self, path: Path, deliver: Callable[[WriteBatch], None], *, flush: float = FLUSH_SECONDS
    ) -> None:
        super().__init__(name="store-writer", daemon=True)
        self.connection = rows.connect(path)
        self.volatile: dict[str, Record] = {}
        self.counters = WriteCounters()
        self._wal = path.with_name(path.name + "-wal")
        self._deliver = deliver
        self._flush_after = flush
        self._queue: queue.SimpleQueue[Item] = queue.SimpleQueue()
        self._reserved = rows.reserved(self.connection)
        self._folders = rows.folders(self.connection)
        """Where keys may have a row: for Events and Leases nobody needs to ask the file."""
        self.revision = self._reserved + 1
        """The newest revision; at the start one that nobody had before."""
        self._unsynced_since = 0.0
        self._deferred: set[str] = set()
        self._deferred_until = math.inf
        self._synchronous = True

    def submit(self, item: list[PendingWrite] | WriterTask) -> None:
        """Queue work, at most GROUP writes at once; answers come in the same order."""
        self._queue.put(item)

    def stop(self) -> None:
        """End after what is queued."""
        self._queue.put(_Stop())

    def run(self) -> None:
        """Work until stopped."""
        group: list[PendingWrite] = []
        while True:
            item = self._next(wait=not group)
            if isinstance(item, list) and len(group) + len(item) <= MAX_BATCH:
                group += item
                continue
            if group:
                self._commit(group)
            group = []
            match item:
                case list():
                    group += item
                case WriterTask():
                    self._call(item)
                case _Stop():
                    break
                case None:
                    self._flush_if_due()
        self._close()

    def _next(self, *, wait: bool) -> Item | None:
        """Return the next item; None when nothing is there, or when it is time to flush."""
        try:
            if not wait:
                return self._queue.get_nowait()
            flush_at = self._unsynced_since + self._flush_after if self._unsynced_since else math.inf
            wait_seconds = max(min(flush_at, self._deferred_until) - time.monotonic(), 0.001)
            return self._queue.get(timeout=None if math.isinf(wait_seconds) else wait_seconds)
        except queue.Empty:
            return None

    def _call(self, call: WriterTask) -> None:
        try:
            result = call.run(self)
        except FAILURES as error:
            call.answer(None, _unavailable(error))
        except StoreError as error:
            call.answer(None, error)
        else:
            call.answer(result, None)

    def _commit(self, group: list[PendingWrite]) -> None:
        """Decide and write a group; when the file cannot be written, what needs no file still happens."""
        batch = WriteBatch(self.revision)
        try:
            batch = self._plan(group)
            self._write(batch)
        except FAILURES as error:
            self._rollback()
            self._split(group, batch, _unavailable(error))
        else:
            self._deliver(batch)
        self._flush_if_due()

    def _plan(self, group: list[PendingWrite]) -> WriteBatch:
        wanted = {write.key for write in group if _folder(write.key) in self._folders}
        self.counters.lookups += bool(wanted)
        stored = rows.read_some(self.connection, wanted) if wanted else {}
        batch = plan_batch(group, self.revision, volatile=self.volatile.get, stored=stored.get)
        # Even if the commit fails, its fate may be unknown: these revisions are spent.
        self.revision = batch.revision
        return batch

    def _split(self, group: list[PendingWrite], batch: WriteBatch, error: StoreUnavailable) -> None:
        """Fail the writes that need the file, or all of them if it is not they that failed."""
        failed = [write for write in group if write.key in batch.disk] or group
        if len(failed) < len(group):
            self._commit([write for write in group if write.key not in batch.disk])
        self._deliver(WriteBatch(self.revision, [WriteOutcome(write, error=error) for write in failed]))

    def _write(self, batch: WriteBatch) -> None:
        mark = self._mark(batch)
        if batch.disk or mark:
            self._folders.update(map(_folder, batch.disk))
            self._synchronise(wanted=batch.synced or bool(mark))
            self.connection.execute("BEGIN IMMEDIATE")
            rows.write(self.connection, batch.disk)
            if mark:
                rows.reserve(self.connection, mark)
            self.connection.execute("COMMIT")
            self._reserved = mark or self._reserved
            self.counters.commits += 1
            self._note_commit()
        self._remember(batch)

    def _mark(self, batch: WriteBatch) -> int:
        """Return how far to reserve in this commit; 0: not now. A commit that syncs anyway does it early."""
        if not batch.changes():
            return 0
        left = self._reserved - batch.revision
        if left < 0 or (batch.synced and left < REVISION_BLOCK // 2):
            return batch.revision + REVISION_BLOCK
        return 0

    def _synchronise(self, *, wanted: bool) -> None:
        if wanted is not self._synchronous:
            self.connection.execute(f"PRAGMA synchronous = {'FULL' if wanted else 'NORMAL'}")
            self._synchronous = wanted

    def _note_commit(self) -> None:
        if self._synchronous:
            self.counters.synced += 1
            self._unsynced_since = 0.0
        elif not self._unsynced_since:
            self._unsynced_since = time.monotonic()

    def _remember(self, batch: WriteBatch) -> None:
        self.counters.writes += len(batch.changes())
        if batch.deferred:
            self._deferred.update(batch.deferred)
            self._deferred_until = min(self._deferred_until, time.monotonic() + DEFER_SECONDS)
        for key, record in batch.memory.items():
            if record is None:
                self.volatile.pop(key, None)
            else:
                self.volatile[key] = record

    def _rollback(self) -> None:
        try:
            if self.connection.in_transaction:
                self.connection.execute("ROLLBACK")
        except sqlite3.Error:
            log.exception("rolling back failed")

    def _write_deferred(self) -> None:
        waiting = {key: self.volatile.get(key) for key in self._deferred if key in self.volatile}
        try:
            self._write(WriteBatch(self.revision, disk=waiting, memory=dict.fromkeys(waiting)))
        except FAILURES as error:
            self._rollback()
            log.warning("%s; trying again in %g s", _unavailable(error), DEFER_SECONDS)
            self._deferred_until = time.monotonic() + DEFER_SECONDS
        else:
            self._deferred = set()
            self._deferred_until = math.inf

    def _flush_if_due(self) -> None:
        if time.monotonic() >= self._deferred_until:
            self._write_deferred()
        if self._unsynced_since and time.monotonic() >= self._unsynced_since + self._flush_after:
            self._flush()

    def _flush(self) -> None:
        """Sync the log. Its locks are on other files, so that opening and closing it here is safe."""
        try:
            handle = os.open(self._wal, os.O_RDONLY | os.O_CLOEXEC)
            try:
                os.fdatasync(handle)
            finally:
                os.close(handle)
        except OSError:
            log.exception("%s cannot be synced; trying again in %g s", self._wal, self._flush_after)
            self._unsynced_since = time.monotonic()
        else:
            self.counters.flushes += 1
            self._unsynced_since = 0.0

    def _close(self) -> None:
        self._write_deferred()
        if self._unsynced_since:
            self._flush()
        try:
            self.connection.close()
        except sqlite3.Error:
            log.exception("closing the store failed")


def _folder(key: str) -> str:
    return key[: key.rfind("/") + 1]


def _unavailable(error: Exception) -> StoreUnavailable:
    unavailable = StoreUnavailable(f"the store cannot answer: {error}")
    unavailable.__cause__ = error
    return unavailable
