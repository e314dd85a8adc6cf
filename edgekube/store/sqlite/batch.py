"""Plan the writes of one commit: results and rows, decided before anything is written."""

import asyncio
from collections.abc import Callable, Sequence

import msgspec

from edgekube.api.resource import Durability
from edgekube.store.base import Record, StoreError, StoreEvent
from edgekube.store.preconditions import check_existing, check_revision

Lookup = Callable[[str], Record | None]


class PendingWrite(msgspec.Struct, frozen=True):
    """A put or delete (`value` None) whose caller waits for `future`."""

    key: str
    value: bytes | None
    expected: int
    durability: Durability
    future: "asyncio.Future[Record]"


class WriteOutcome(msgspec.Struct):
    """The result of one write: its event or its error."""

    write: PendingWrite
    change: StoreEvent | None = None
    error: StoreError | None = None


class WriteBatch(msgspec.Struct):
    """The writes of one commit, in order, each seeing those before it."""

    revision: int
    """The newest revision assigned."""
    outcomes: list[WriteOutcome] = msgspec.field(default_factory=list)
    disk: dict[str, Record | None] = msgspec.field(default_factory=dict)
    """Rows to store; None to delete."""
    memory: dict[str, Record | None] = msgspec.field(default_factory=dict)
    """Volatile values to keep; None to forget."""
    deferred: list[str] = msgspec.field(default_factory=list)
    """Keys of those that are to become rows later."""
    synced: bool = False
    """Whether the commit must be on flash before the answers go out."""

    def changes(self) -> Sequence[StoreEvent]:
        """Return what happened, in order of revision."""
        return [outcome.change for outcome in self.outcomes if outcome.change is not None]


def plan_batch(
    writes: Sequence[PendingWrite], revision: int, *, volatile: Lookup, stored: Lookup
) -> WriteBatch:
    """
    Plan a batch; `revision` is the newest one assigned so far.

    `volatile` and `stored` look up values held in memory only, and rows of the file.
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
            batch.outcomes.append(WriteOutcome(write, error=error))
            continue
        batch.revision += 1
        batch.outcomes.append(WriteOutcome(write, change))
        if write.value is None:
            _delete(batch, write, stored=on_disk(write.key) is not None)
        else:
            _put(batch, write, change.record)
    return batch


def _change(write: PendingWrite, current: Record | None, revision: int) -> StoreEvent:
    if write.value is None:
        last = check_existing(write.key, current, write.expected)
        return StoreEvent(Record(write.key, last.value, revision, last.create_revision), last, deleted=True)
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
    """Forget a key; one that never reached the file costs no write."""
    batch.memory[write.key] = None
    if stored:
        batch.disk[write.key] = None
        batch.synced = batch.synced or write.durability is Durability.DURABLE
