"""Defines the store interface, which offers the subset of etcd's semantics that Kubernetes needs.

Every implementation gives these guarantees:

- One global revision increases with every change. Revisions never repeat, even after a crash.
- An acknowledged durable write survives `kill -9` and a power cut.
- A watch delivers every later event exactly once and in order, or raises Compacted.
- Damaged data is never returned. A damaged value is marked in its record, and other damage raises
  StoreDamaged.
"""

from collections.abc import AsyncIterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import msgspec

from edgekube.api.resource import Durability
from edgekube.lib.errors import EdgekubeError, FatalError

PAGE_BYTES = 1 << 20
"""The total size of the values at which a list with a limit may end its page early."""


class Record(msgspec.Struct, frozen=True, gc=False):
    """A key and its value.

    `revision` is the revision of the key's last change. In a delete event, it is the revision of the
    deletion.
    """

    key: str
    value: bytes
    revision: int
    create_revision: int
    """The revision at which the key was created."""
    damage: str = ""
    """The reason why the value cannot be read, or "" if it is intact.

    The `value` of a damaged record is empty. The key can still be overwritten or deleted.
    """


class StoreEvent(msgspec.Struct, frozen=True, gc=False):
    """A change to one key.

    `record` is the new state. For a deletion, it holds the last value with the revision of the deletion.
    """

    record: Record
    previous: Record | None
    deleted: bool = False


@dataclass(frozen=True, slots=True)
class RecordPage:
    """A page of records in key order, all read at `revision`.

    `more` is true if the limit cut the list short. `remaining` is the number of omitted records. It is an
    estimate if etcd was compacted during the read, and the next page can then be empty.
    """

    records: Sequence[Record]
    revision: int
    more: bool = False
    remaining: int = 0


class StoreError(EdgekubeError):
    """Base class for all store errors."""


class KeyExists(StoreError):
    """A write tried to create a key that already exists."""

    def __init__(self, current: Record) -> None:
        super().__init__(f"{current.key} exists")
        self.current = current


class RevisionMismatch(StoreError):
    """The key's revision differs from the revision that the caller expected.

    `current` is the key's current record, or None if the key does not exist.
    """

    def __init__(self, key: str, current: Record | None) -> None:
        super().__init__(f"{key} changed")
        self.current = current


class Compacted(StoreError):
    """The requested revision is no longer in the history, so the caller must list again.

    `oldest` is the first revision that can still be watched.
    """

    def __init__(self, oldest: int) -> None:
        super().__init__(f"revisions before {oldest} have been compacted")
        self.oldest = oldest


class FutureRevision(StoreError):
    """The caller tried to list keys at a revision that the store has not reached yet."""


class StoreUnavailable(StoreError):
    """The store cannot serve requests now, for example because the disk is full or quorum is lost.

    A write that fails with this error may or may not have been applied.
    """


class StoreDamaged(StoreUnavailable, FatalError):
    """Stored data was lost or changed, so the store must be restored from a backup."""


class Store(Protocol):
    """A key-value store with revisions. Every write is atomic and changes a single key."""

    async def get(self, key: str) -> Record | None:
        """Return the current record of `key`, or None if the key does not exist."""
        ...

    async def list(self, prefix: str, *, limit: int = 0, after: str = "", revision: int = 0) -> RecordPage:
        """Return the records whose keys start with `prefix`, in key order.

        Args:
            limit: The maximum number of records, or 0 for all. A page that has reached PAGE_BYTES may have
                fewer records, so the caller must check `more`.
            after: Return only keys that sort after this one.
            revision: The revision at which to read, or 0 for the current one.

        Raises:
            Compacted: `revision` is too old.
            FutureRevision: `revision` has not been reached yet.
        """
        ...

    async def put(
        self, key: str, value: bytes, *, expected: int, durability: Durability = Durability.DURABLE
    ) -> Record:
        """Write a value if the key has the expected revision, and return the new record.

        Args:
            expected: The key's current revision, or 0 if the key must not exist.
            durability: Whether and how soon the write must reach the disk.

        Raises:
            KeyExists: `expected` is 0, but the key exists.
            RevisionMismatch: The key has a different revision or does not exist.
            StoreUnavailable: The store cannot accept the write now.
        """
        ...

    async def delete(self, key: str, *, expected: int, durability: Durability = Durability.DURABLE) -> Record:
        """Delete a key if it has the expected revision.

        Args:
            expected: The key's current revision.
            durability: Whether and how soon the deletion must reach the disk. This guarantee holds only if
                the key was never written with a weaker durability.

        Returns:
            The last value, with the revision of the deletion.

        Raises:
            RevisionMismatch: The key has a different revision or does not exist.
            StoreUnavailable: The store cannot accept the write now.
        """
        ...

    def watch(self, prefix: str, *, after: int) -> AsyncIterator[Sequence[StoreEvent]]:
        """Yield batches of changes under `prefix` that are newer than revision `after`, in order.

        Watchers receive a change before the call that made the change returns.

        Raises:
            Compacted: `after` is too old, or the caller fell too far behind. The caller must list the keys
                again.
        """
        ...

    async def revision(self) -> int:
        """Return the current revision, which is that of the newest acknowledged change."""
        ...

    async def snapshot(self, path: Path) -> int:
        """Write a consistent backup to `path` without stopping the store, and return its revision.

        Raises:
            StoreDamaged: The store or one of its values is damaged. No backup is written.
        """
        ...

    async def close(self) -> None:
        """Flush pending writes and release all resources."""
        ...
