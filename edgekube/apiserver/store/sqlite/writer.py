"""The writer thread of the SQLite store, which commits all waiting writes as one batch.

The next batch accumulates while a commit is syncing, so concurrent writers share one sync without any added
delay (group commit). Each write has one of the `Durability` levels below. The strongest level in a batch
determines how the batch is committed:

- DURABLE (must survive a power cut): The commit uses `synchronous=FULL`. SQLite's write-ahead log (WAL) is on
  disk before the writes are acknowledged.
- SOFT (must survive a killed process): The commit uses `synchronous=NORMAL`, so the WAL is written but not
  synced. The next durable commit syncs it, or this thread does after `flush` seconds. A power cut loses at
  most the unsynced end of the WAL. WAL frames are chained by checksum, so SQLite then recovers a consistent
  earlier state.
- DEFERRED (written later) or VOLATILE (memory only): There is no commit. The newest DEFERRED values are
  committed every DEFER_SECONDS.

The database records an upper limit for revisions in advance. The store assigns revisions only up to that
limit, and starts above it when it is reopened. A crash therefore never causes a revision to be reused, even
that of a write that never reached the disk.

After each sync, the thread records the revision in the revision file, without syncing that file. When there
has been no commit for `idle` seconds, it copies the WAL into the database file (a checkpoint) and syncs the
revision file. It then writes nothing until the next commit.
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

from edgekube.apiserver.store.base import Record, StoreError, StoreUnavailable
from edgekube.apiserver.store.sqlite import schema
from edgekube.apiserver.store.sqlite.batch import PendingWrite, WriteBatch, WriteOutcome, plan_batch
from edgekube.apiserver.store.sqlite.database_file import WAL_SUFFIX, sibling
from edgekube.apiserver.store.sqlite.revision_file import RevisionFile

log = logging.getLogger(__name__)

REVISION_BLOCK = 10_000
"""The number of revisions that are reserved at a time."""
MAX_BATCH = 512
"""The maximum number of writes in one commit."""
FLUSH_SECONDS = 2.0
"""The maximum time for which a SOFT write stays unsynced."""
DEFER_SECONDS = 60.0
IDLE_SECONDS = 15.0
"""The time without a commit after which the write-ahead log is checkpointed."""


FAILURES = (sqlite3.Error, OSError, ValueError, OverflowError, MemoryError)
"""The exceptions that sqlite3 can raise, including those for unsupported values and for lack of memory."""


@dataclass(frozen=True, slots=True)
class WriterTask:
    """A function to run on the writer thread between commits, after all earlier writes.

    `on_done` receives the function's result or its error.
    """

    run: Callable[["WriterThread"], Any]
    on_done: Callable[[Any, StoreError | None], None]


class _Stop:
    """An item in the writer thread's queue that makes that thread exit."""


Item = list[PendingWrite] | WriterTask | _Stop


@dataclass(slots=True)
class WriteCounters:
    """Counters of writes since the store was opened."""

    commits: int = 0
    """The number of transactions written to the log."""
    synced: int = 0
    """The number of those transactions that were synced to flash immediately."""
    flushes: int = 0
    """The number of timer-driven syncs of SOFT writes."""
    checkpoints: int = 0
    """The number of checkpoints that were made because the store was idle."""
    writes: int = 0
    """The number of acknowledged puts and deletes of any durability."""
    lookups: int = 0
    """The number of batches that had to read existing rows from the file."""


class WriterThread(threading.Thread):
    """The thread that performs all writes of the SQLite store.

    It owns the database connection for writing and the values that are kept only in memory. It calls
    `deliver` with each finished batch of writes, on this thread and in revision order.
    """

    def __init__(
        self, path: Path, deliver: Callable[[WriteBatch], None], *, flush: float, idle: float
    ) -> None:
        super().__init__(name="store-writer", daemon=True)
        self.connection = schema.connect(path)
        self.volatile: dict[str, Record] = {}
        self.counters = WriteCounters()
        self._wal = sibling(path, WAL_SUFFIX)
        self._deliver = deliver
        self._flush_after = flush
        self._queue: queue.SimpleQueue[Item] = queue.SimpleQueue()
        self._idle_after = idle
        self.state = schema.read_state(self.connection, path)
        """The state that the last commit recorded."""
        self._revision_file = RevisionFile(path)
        self._folders = schema.folders(self.connection)
        """The key prefixes that may have rows.

        Keys with other prefixes, such as Events and Leases, need no file lookup.
        """
        self.revision = self.state.reserved + 1
        """The newest revision. It starts at a value that has never been used."""
        self._unsynced_since = 0.0
        self._deferred: set[str] = set()
        self._deferred_until = math.inf
        self._synchronous = True
        self._checkpoint_at = math.inf
        if self._revision_file.read() != self.state.revision or self._wal.stat().st_size:
            # The store is new or was not closed cleanly, so the log may hold commits that were never synced.
            self._unsynced_since = self._checkpoint_at = time.monotonic()

    def submit(self, item: list[PendingWrite] | WriterTask) -> None:
        """Queue work for the writer thread, either a function to run or a list of writes.

        A list may hold at most MAX_BATCH writes. Results are delivered in the order of submission.
        """
        self._queue.put(item)

    def stop(self) -> None:
        """Make the writer thread exit after it has processed all queued writes."""
        self._queue.put(_Stop())

    def run(self) -> None:
        """Commit queued writes and run queued functions on the writer thread until it is stopped."""
        group: list[PendingWrite] = []
        self._flush_if_due()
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
        """Return the next item from the writer thread's queue, or None if there is none.

        With `wait`, block until an item arrives or it is time to flush earlier writes to disk.
        """
        try:
            if not wait:
                return self._queue.get_nowait()
            flush_at = self._unsynced_since + self._flush_after if self._unsynced_since else math.inf
            wait_seconds = max(
                min(flush_at, self._deferred_until, self._checkpoint_at) - time.monotonic(), 0.001
            )
            return self._queue.get(timeout=None if math.isinf(wait_seconds) else wait_seconds)
        except queue.Empty:
            return None

    def _call(self, call: WriterTask) -> None:
        try:
            result = call.run(self)
        except FAILURES as error:
            call.on_done(None, _unavailable(error))
        except StoreError as error:
            call.on_done(None, error)
        else:
            call.on_done(result, None)

    def _commit(self, group: list[PendingWrite]) -> None:
        """Check a group of writes, assign their revisions and commit them.

        If the database file is not writable, the writes that are kept only in memory still succeed.
        """
        batch = WriteBatch(self.revision)
        try:
            batch = self._plan(group)
            self._write(batch)
        except FAILURES as error:
            self._rollback()
            self._fail_disk_writes(group, batch, _unavailable(error))
        else:
            self._deliver(batch)
        self._flush_if_due()

    def _plan(self, group: list[PendingWrite]) -> WriteBatch:
        lookup_keys = {write.key for write in group if schema.folder_of(write.key) in self._folders}
        self.counters.lookups += bool(lookup_keys)
        stored = schema.read_many(self.connection, lookup_keys) if lookup_keys else {}
        batch = plan_batch(group, self.revision, volatile=self.volatile.get, stored=stored.get)
        # These revisions are now used up, because a failed commit may still have reached the disk.
        self.revision = batch.revision
        return batch

    def _fail_disk_writes(
        self, group: list[PendingWrite], batch: WriteBatch, error: StoreUnavailable
    ) -> None:
        """Handle a failed commit by failing the writes that had to reach the database file.

        The memory-only writes in `group` are retried. If the group has only such writes, they all fail.
        """
        failed = [write for write in group if write.key in batch.disk] or group
        if len(failed) < len(group):
            self._commit([write for write in group if write.key not in batch.disk])
        self._deliver(WriteBatch(self.revision, [WriteOutcome(write, error=error) for write in failed]))

    def _write(self, batch: WriteBatch) -> None:
        reserve_up_to = self._revision_to_reserve(batch)
        if batch.disk or reserve_up_to:
            self._folders.update(map(schema.folder_of, batch.disk))
            self._set_synchronous(enabled=batch.synced or bool(reserve_up_to))
            self.connection.execute("BEGIN IMMEDIATE")
            schema.write(self.connection, batch.disk)
            digest = schema.updated_digest(
                self.state.digest, added=filter(None, batch.disk.values()), removed=batch.replaced
            )
            state = schema.State(batch.revision, reserve_up_to or self.state.reserved, digest)
            schema.write_state(self.connection, state)
            shrunk = {schema.folder_of(key) for key, row in batch.disk.items() if row is None}
            emptied = {folder for folder in shrunk if not schema.has_keys(self.connection, folder)}
            self.connection.execute("COMMIT")
            self._folders -= emptied
            self.state = state
            self.counters.commits += 1
            self._note_commit()
        self._apply_to_memory(batch)

    def _revision_to_reserve(self, batch: WriteBatch) -> int:
        """Return the new upper limit for revisions to record in this commit, or 0 to keep the limit.

        The store never assigns a revision above the limit that is on disk. If the commit must be synced
        anyway, the limit is raised early to avoid an extra sync later.
        """
        if not batch.changes():
            return 0
        remaining = self.state.reserved - batch.revision
        if remaining < 0 or (batch.synced and remaining < REVISION_BLOCK // 2):
            return batch.revision + REVISION_BLOCK
        return 0

    def _set_synchronous(self, *, enabled: bool) -> None:
        if enabled is not self._synchronous:
            self.connection.execute(f"PRAGMA synchronous = {'FULL' if enabled else 'NORMAL'}")
            self._synchronous = enabled

    def _note_commit(self) -> None:
        self._checkpoint_at = time.monotonic() + self._idle_after
        if self._synchronous:
            self._revision_file.write(self.state.revision)
            self.counters.synced += 1
            self._unsynced_since = 0.0
        elif not self._unsynced_since:
            self._unsynced_since = time.monotonic()

    def _apply_to_memory(self, batch: WriteBatch) -> None:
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
        except sqlite3.Error as error:
            log.warning("cannot roll back the SQLite transaction: %s", error)

    def _write_deferred(self) -> None:
        waiting = {key: self.volatile.get(key) for key in self._deferred if key in self.volatile}
        try:
            replaced = list(schema.read_many(self.connection, waiting).values())
            self._write(
                WriteBatch(self.revision, disk=waiting, replaced=replaced, memory=dict.fromkeys(waiting))
            )
        except FAILURES as error:
            self._rollback()
            log.warning("%s; trying again in %g s", _unavailable(error), DEFER_SECONDS)
            self._deferred_until = time.monotonic() + DEFER_SECONDS
        else:
            self._deferred = set()
            self._deferred_until = math.inf

    def _flush_if_due(self) -> None:
        if time.monotonic() >= self._deferred_until:
            was_idle = math.isinf(self._checkpoint_at)
            commits = self.counters.commits
            self._write_deferred()
            if was_idle and self.counters.commits > commits:
                self._checkpoint_at = time.monotonic()
        if self._unsynced_since and time.monotonic() >= self._unsynced_since + self._flush_after:
            self._flush()
        if time.monotonic() >= self._checkpoint_at:
            self._checkpoint()

    def _checkpoint(self) -> None:
        """Copy the write-ahead log into the database file, so that damage to the log can lose nothing."""
        self._checkpoint_at = time.monotonic() + self._idle_after
        if not self._sync_everything():
            return
        try:
            _, frames, copied = self.connection.execute("PRAGMA wal_checkpoint(PASSIVE)").fetchone()
            if copied < frames:
                return  # A backup is still reading an earlier state.
            if frames:
                # The first commit after a checkpoint invalidates the old frames, for which SQLite syncs the
                # log's header. This commit does that now, so that the next write needs only its own sync.
                # Truncating the log instead would make the file system journal every later commit.
                self._set_synchronous(enabled=False)
                schema.write_version(self.connection)
        except FAILURES as error:
            log.warning("%s; trying the checkpoint again in %g s", _unavailable(error), self._idle_after)
        else:
            self._checkpoint_at = math.inf
            self.counters.checkpoints += bool(frames)

    def _sync_everything(self) -> bool:
        """Sync the write-ahead log and then the revision file. Return False if the log cannot be synced."""
        if self._unsynced_since:
            self._flush()
        if not self._unsynced_since:
            self._revision_file.write(self.state.revision, sync=True)
        return not self._unsynced_since

    def _flush(self) -> None:
        """Sync SQLite's write-ahead log file to disk.

        This method opens and closes the log file, and closing a file releases the process's POSIX locks on
        it. That is safe here, because SQLite does not lock the log file.
        """
        try:
            handle = os.open(self._wal, os.O_RDONLY | os.O_CLOEXEC)
            try:
                os.fdatasync(handle)
            finally:
                os.close(handle)
        except OSError as error:
            log.warning(
                "cannot sync the SQLite write-ahead log %s to disk, trying again in %g s: %s",
                self._wal,
                self._flush_after,
                error,
            )
            self._unsynced_since = time.monotonic()
        else:
            self._revision_file.write(self.state.revision)
            self.counters.flushes += bool(self.counters.commits)
            self._unsynced_since = 0.0

    def _close(self) -> None:
        self._write_deferred()
        if not math.isinf(self._checkpoint_at):
            self._sync_everything()
        self._revision_file.close()
        try:
            self.connection.close()
        except sqlite3.Error as error:
            log.warning("cannot close the SQLite database: %s", error)


def _unavailable(error: Exception) -> StoreUnavailable:
    unavailable = StoreUnavailable(f"the store is unavailable: {error}")
    unavailable.__cause__ = error
    return unavailable
