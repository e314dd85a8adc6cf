"""Object storage: reads from the watch caches, writes to the store."""

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Any, TypeVar

import msgspec

from edgekube.api.kinds.core_v1 import EVENTS
from edgekube.api.resource import AnyResource, Durability, Key
from edgekube.apiserver.cache import CacheEntry, with_revision
from edgekube.apiserver.cache.store_keys import path_of
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.registry.event_retention import EventRetention
from edgekube.lib.json_types import JsonObject
from edgekube.lib.time_budget import TimeBudget
from edgekube.store.base import KeyExists, Record, RevisionMismatch


class StoredObject(msgspec.Struct, frozen=True, gc=False):
    """A stored object: JSON with resourceVersion, and the revision as a number."""

    body: bytes
    revision: int

    def tree(self, *, versioned: bool = False) -> JsonObject:
        """Decode it, without resourceVersion unless it is to be `versioned`."""
        tree: JsonObject = msgspec.json.decode(self.body)
        if not versioned:
            tree["metadata"].pop("resourceVersion", None)
        return tree


T = TypeVar("T")
ReadOnlyTree = Mapping[str, Any]
"""A decoded object that is shared, and so must not be changed."""
SHARED_LIMIT = 256
SHARED_BYTES = 32 << 10
"""How many objects of what size are kept decoded: Namespaces, ServiceAccounts, classes, which every write asks for."""


class ObjectStorage:
    """Reads and writes objects by resource and key."""

    def __init__(self, caches: WatchCaches) -> None:
        self.caches = caches
        self._store = caches.store
        self._shared: dict[tuple[str, Key], tuple[int, ReadOnlyTree]] = {}
        """What `look` decoded, with its revision."""
        self._events = EventRetention()

    async def read(self, row: AnyResource, key: Key) -> StoredObject | None:
        """Return the current object as JSON."""
        cache = await self.caches.fresh(row)
        entry = cache.get(key.namespace, key.name)
        return None if entry is None else StoredObject(entry.raw, entry.revision)

    async def find(self, row: AnyResource, key: Key) -> JsonObject | None:
        """Return the current object, decoded, without resourceVersion."""
        stored = await self.read(row, key)
        return None if stored is None else stored.tree()

    def is_empty(self, row: AnyResource) -> bool:
        """Whether the resource has no objects, as far as is known without waiting."""
        return self.caches.is_empty(row)

    async def revision(self, row: AnyResource) -> int:
        """Return the revision of the newest change of a resource's objects."""
        return (await self.caches.fresh(row)).revision

    async def find_as(self, row: AnyResource, key: Key, *, shape: type[T]) -> T | None:
        """Return those parts of an object that a Struct names."""
        stored = await self.read(row, key)
        return None if stored is None else msgspec.json.decode(stored.body, type=shape)

    async def find_shared(self, row: AnyResource, key: Key) -> ReadOnlyTree | None:
        """Return a read-only decoded object, shared between callers; cheaper than `find`."""
        entry = (await self.caches.fresh(row)).get(key.namespace, key.name)
        return None if entry is None else self._decoded(row, key, entry)

    async def list_shared(self, row: AnyResource, namespace: str) -> Sequence[ReadOnlyTree]:
        """Return a namespace's objects, decoded and read-only."""
        cache = await self.caches.fresh(row)
        if not len(cache):
            return ()
        entries = cache.page(namespace).entries
        return [self._decoded(row, entry.key, entry) for entry in entries]

    def _decoded(self, row: AnyResource, key: Key, entry: CacheEntry) -> ReadOnlyTree:
        known = self._shared.get((row.group_resource, key))
        if known is not None and known[0] == entry.revision:
            return known[1]
        if len(self._shared) >= SHARED_LIMIT:
            self._shared.clear()
        tree = StoredObject(entry.raw, entry.revision).tree()
        if len(entry.raw) <= SHARED_BYTES:
            self._shared[row.group_resource, key] = (entry.revision, tree)
        return tree

    async def list(self, row: AnyResource, namespace: str) -> Sequence[JsonObject]:
        """Return a namespace's objects, decoded, without resourceVersion."""
        return [stored.tree() for stored in await self.list_stored(row, namespace)]

    async def iterate(self, row: AnyResource, namespace: str, *, limit: int = 0) -> AsyncIterator[JsonObject]:
        """Yield what `list` returns, at most `limit` (0: all), without blocking the event loop."""
        cache = await self.caches.fresh(row)
        budget = TimeBudget()
        for entry in cache.page(namespace, limit=limit).entries:
            await budget.checkpoint()
            yield StoredObject(entry.raw, entry.revision).tree()

    async def list_stored(self, row: AnyResource, namespace: str) -> Sequence[StoredObject]:
        """Return a namespace's objects as JSON."""
        cache = await self.caches.fresh(row)
        if not len(cache):
            return ()
        return [StoredObject(entry.raw, entry.revision) for entry in cache.page(namespace).entries]

    async def write(
        self, row: AnyResource, key: Key, value: bytes, *, expected: int, durability: Durability
    ) -> StoredObject:
        """Write if unchanged since `expected` (0: if new); raises KeyExists or Mismatch."""
        try:
            record = await self._store.put(path_of(row, key), value, expected=expected, durability=durability)
        except (KeyExists, RevisionMismatch) as error:
            self._lost(row, error.current)
            raise
        self.caches.record_write(row, record.revision)
        if row is EVENTS:
            await self._retain_event(key, record.revision, size=len(value))
        return StoredObject(with_revision(value, record.revision), record.revision)

    async def remove(self, row: AnyResource, key: Key, *, expected: int) -> int:
        """Delete if unchanged since `expected`; return the deletion's revision. Raises Mismatch."""
        try:
            # Always durable: what never was on the disk costs no write there.
            record = await self._store.delete(path_of(row, key), expected=expected)
        except RevisionMismatch as error:
            self._lost(row, error.current)
            raise
        self.caches.record_write(row, record.revision)
        if row is EVENTS:
            self._events.discard(key)
        return record.revision

    async def adopt_events(self) -> None:
        """Let the Events that other servers wrote expire here, too: those may be gone."""
        for entry in sorted((await self.caches.fresh(EVENTS)).page().entries, key=lambda each: each.revision):
            if entry.key not in self._events:
                await self._retain_event(entry.key, entry.revision, size=len(entry.raw))

    async def _retain_event(self, key: Key, revision: int, *, size: int) -> None:
        for gone, expected in self._events.add(key, revision, size).items():
            with suppress(RevisionMismatch):  # Written again meanwhile, or deleted.
                await self.remove(EVENTS, gone, expected=expected)

    def _lost(self, row: AnyResource, current: Record | None) -> None:
        """After a conflict, make the next read wait for the revision that won."""
        if current is not None:
            self.caches.record_write(row, current.revision)

    async def all(self, row: AnyResource) -> Iterable[JsonObject]:
        """Return every object of a resource."""
        cache = await self.caches.fresh(row)
        return [StoredObject(entry.raw, entry.revision).tree() for entry in cache.page().entries]
