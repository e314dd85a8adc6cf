"""Computes the results and rows of all writes in a commit before anything is written."""

import asyncio
from collections.abc import Callable, Sequence

import msgspec

from edgekube.api.resource import Durability
from edgekube.apiserver.store.base import Record, StoreError, StoreEvent
from edgekube.apiserver.store.preconditions import check_existing, check_revision

Lookup = Callable[[str], Record | None]


class PendingWrite(msgspec.Struct, frozen=True):
    """A queued put, or a delete if `value` is None. The caller waits for `future`."""

    key: str
    value: bytes | None
    expected: int
    durability: Durability
    future: "asyncio.Future[Record]"


class WriteOutcome(msgspec.Struct):
    """The result of one write to the store, which is a watch event on success or else an error."""

    write: PendingWrite
    change: StoreEvent | None = None
    error: StoreError | None = None


class WriteBatch(msgspec.Struct):
    """The ordered writes of one commit. Each write sees the effects of the earlier ones."""

    revision: int
    """The newest revision assigned."""
    outcomes: list[WriteOutcome] = msgspec.field(default_factory=list)
    disk: dict[str, Record | None] = msgspec.field(default_factory=dict)
    """The rows to write, by key. None deletes the row."""
    replaced: list[Record] = msgspec.field(default_factory=list)
    """The existing rows that `disk` overwrites or deletes."""
    memory: dict[str, Record | None] = msgspec.field(default_factory=dict)
    """The records to keep in memory only, by key. None removes the record from memory."""
    deferred: list[str] = msgspec.field(default_factory=list)
    """The keys in `memory` that must be written to disk later."""
    synced: bool = False
    """Whether the commit must be synced to flash before the writes are acknowledged."""

    def changes(self) -> Sequence[StoreEvent]:
        """Return the watch events of the batch's successful writes, in revision order."""
        return [outcome.change for outcome in self.outcomes if outcome.change is not None]


def plan_batch(
    writes: Sequence[PendingWrite], revision: int, *, volatile: Lookup, stored: Lookup
) -> WriteBatch:
    """Check the preconditions of a group of writes and assign revisions to them.

    Args:
        revision: The newest revision that has been assigned so far.
        volatile: Looks up a record that is held only in memory.
        stored: Looks up a record in the database file.
    """
    batch = WriteBatch(revision)

    def on_disk(key: str) -> Record | None:
        return batch.disk[key] if key in batch.disk else stored(key)

    def in_memory(key: str) -> Record | None:
        return batch.memory[key] if key in batch.memory else volatile(key)

    for write in writes:
        current = in_memory(write.key) or on_disk(write.key)
        try:
            change = _change(write, current, batch.revision + 1)
        except StoreError as error:
            # The traceback would refer to the whole batch, and form a reference cycle with it.
            batch.outcomes.append(WriteOutcome(write, error=error.with_traceback(None)))
            continue
        batch.revision += 1
        batch.outcomes.append(WriteOutcome(write, change))
        if write.value is None:
            _delete(batch, write, stored=on_disk(write.key) is not None)
        else:
            _put(batch, write, change.record)
    batch.replaced = [row for key in batch.disk if (row := stored(key))]
    return batch


def _change(write: PendingWrite, current: Record | None, revision: int) -> StoreEvent:
    if write.value is None:
        last = check_existing(write.key, current, write.expected)
        return StoreEvent(msgspec.structs.replace(last, revision=revision), last, deleted=True)
    check_revision(write.key, current, write.expected)
    return StoreEvent(
        Record(write.key, write.value, revision, current.create_revision if current else revision), current
    )


def _put(batch: WriteBatch, write: PendingWrite, record: Record) -> None:
    if write.durability in {Durability.VOLATILE, Durability.DEFERRED}:
        batch.memory[write.key] = record
        if write.durability is Durability.DEFERRED:
            batch.deferred.append(write.key)
        return
    batch.disk[write.key] = record
    batch.memory[write.key] = None
    batch.synced = batch.synced or write.durability is Durability.DURABLE


def _delete(batch: WriteBatch, write: PendingWrite, *, stored: bool) -> None:
    """Add a deletion to the batch. A key that exists only in memory causes no disk write."""
    batch.memory[write.key] = None
    if stored:
        batch.disk[write.key] = None
        batch.synced = batch.synced or write.durability is Durability.DURABLE
