"""Reads objects from the watch caches and writes them to the store."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager, nullcontext, suppress
from typing import TypeVar
from weakref import WeakValueDictionary

import msgspec

from edgekube.api.edge.quarantine import quarantined_error
from edgekube.api.errors import TooManyRequests
from edgekube.api.kinds.core_v1 import EVENTS
from edgekube.api.resource import AnyResource, Durability, Key
from edgekube.apiserver.cache import CacheEntry, WatchCache, with_revision
from edgekube.apiserver.cache.footprint import footprint_of
from edgekube.apiserver.cache.store_keys import path_of
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.registry.event_retention import EventRetention
from edgekube.apiserver.registry.write_pacing import WritePacing, WriteQueue
from edgekube.apiserver.store.base import KeyExists, Record, RevisionMismatch
from edgekube.lib.json_types import JsonObject
from edgekube.lib.tasks import time_limit
from edgekube.lib.time_budget import TimeBudget

LARGE_WRITE_BYTES = 64 << 10
LARGE_WRITE_WAIT_SECONDS = 30.0


class StoredObject(msgspec.Struct, frozen=True, gc=False):
    """A stored object as JSON, together with its revision.

    The revision is the same value as the resourceVersion in the JSON, but as an integer.
    """

    body: bytes
    revision: int

    def tree(self, *, versioned: bool = False) -> JsonObject:
        """Decode the stored JSON. The resourceVersion is removed unless `versioned` is true."""
        tree: JsonObject = msgspec.json.decode(self.body)
        if not versioned:
            tree["metadata"].pop("resourceVersion", None)
        return tree


T = TypeVar("T")


class ObjectStorage:
    """Reads and writes objects by resource and key.

    Reading a quarantined object raises Quarantined. Lists omit such objects. Only a control plane
    with several servers needs `pacing`.
    """

    def __init__(self, caches: WatchCaches, pacing: WritePacing | None = None) -> None:
        self.caches = caches
        self._pacing = pacing
        self._store = caches.store
        self._events = EventRetention()
        self._large_writes: WeakValueDictionary[WriteQueue, asyncio.Lock] = WeakValueDictionary()

    async def read(self, resource: AnyResource, key: Key) -> StoredObject | None:
        """Return an object as JSON with its revision, or None if it does not exist."""
        entry = _entry(await self.caches.fresh(resource), resource, key)
        return None if entry is None else StoredObject(entry.raw, entry.revision)

    async def quarantined(self, resource: AnyResource, namespace: str) -> Sequence[Key]:
        """Return the keys of the quarantined objects in a namespace, or in all namespaces if it is ""."""
        return (await self.caches.fresh(resource)).quarantined_keys(namespace)

    async def quarantined_revision(self, resource: AnyResource, key: Key) -> int:
        """Return the revision of a quarantined object, or 0 if the object is not quarantined."""
        record = (await self.caches.fresh(resource)).quarantined.get(key)
        return record.revision if record else 0

    async def find(self, resource: AnyResource, key: Key) -> JsonObject | None:
        """Return a decoded object without its resourceVersion, or None if it does not exist."""
        stored = await self.read(resource, key)
        return None if stored is None else stored.tree()

    async def revision(self, resource: AnyResource) -> int:
        """Return the revision of the latest change to any object of a resource."""
        return (await self.caches.fresh(resource)).revision

    async def find_as(self, resource: AnyResource, key: Key, *, shape: type[T]) -> T | None:
        """Decode only selected fields of an object. Return None if it does not exist.

        Args:
            shape: A msgspec Struct that declares the fields to decode.
        """
        stored = await self.read(resource, key)
        return None if stored is None else msgspec.json.decode(stored.body, type=shape)

    async def list(self, resource: AnyResource, namespace: str) -> Sequence[JsonObject]:
        """Return the decoded objects in a namespace, without their resourceVersion.

        Namespaced objects also lack their managed fields, which their footprint does not cover.
        """
        cache = await self.caches.fresh(resource)
        return [_listed(entry) for entry in cache.page(namespace).entries] if len(cache) else []

    async def iterate(
        self, resource: AnyResource, namespace: str, *, limit: int = 0
    ) -> AsyncGenerator[JsonObject, None]:
        """Yield the same objects as `list`, without blocking the event loop.

        Args:
            limit: The maximum number of objects, or 0 for no limit.
        """
        cache = await self.caches.fresh(resource)
        budget = TimeBudget()
        for entry in cache.page(namespace, limit=limit).entries:
            await budget.checkpoint()
            yield _listed(entry)

    async def list_stored(self, resource: AnyResource, namespace: str) -> Sequence[StoredObject]:
        """Return the objects in a namespace as JSON."""
        cache = await self.caches.fresh(resource)
        if not len(cache):
            return ()
        return [StoredObject(entry.raw, entry.revision) for entry in cache.page(namespace).entries]

    async def write(
        self,
        resource: AnyResource,
        key: Key,
        value: bytes,
        *,
        expected: int,
        durability: Durability,
        is_trusted: bool = True,
    ) -> StoredObject:
        """Write an object to the store if it has not changed since it was read.

        Args:
            value: The object as JSON, without a resourceVersion.
            expected: The revision that the stored object must have, or 0 to create the object.
            is_trusted: False for the request of an ordinary user. Trusted writes do not queue behind those.

        Raises:
            KeyExists: `expected` is 0 and the object exists.
            RevisionMismatch: The stored object has a different revision.
            TooManyRequests: Earlier writes in the namespace take too long.
        """
        queue = WriteQueue(key.namespace, is_trusted)
        try:
            async with (
                self._alone_in(queue) if len(value) > LARGE_WRITE_BYTES else nullcontext(),
                self._paced(queue, resource, key, size_bytes=len(value)),
            ):
                record = await self._store.put(
                    path_of(resource, key), value, expected=expected, durability=durability
                )
        except (KeyExists, RevisionMismatch) as error:
            self._record_conflict(resource, error.current)
            raise
        self.caches.record_write(resource, record.revision)
        if resource is EVENTS:
            await self._retain_event(key, record.revision, size=footprint_of(value))
        return StoredObject(with_revision(value, record.revision), record.revision)

    async def remove(self, resource: AnyResource, key: Key, *, expected: int, is_trusted: bool = True) -> int:
        """Delete an object from the store, and return the revision of the deletion.

        Args:
            expected: The revision that the stored object must have.
            is_trusted: The same as for `write`.

        Raises:
            RevisionMismatch: The stored object has a different revision.
            TooManyRequests: Earlier writes in the namespace take too long.
        """
        async with self._paced(WriteQueue(key.namespace, is_trusted), resource, key, size_bytes=0):
            return await self._remove(resource, key, expected=expected)

    async def _remove(self, resource: AnyResource, key: Key, *, expected: int) -> int:
        try:
            # Deletions are always durable. Deleting an object that was never on disk causes no disk write.
            record = await self._store.delete(path_of(resource, key), expected=expected)
        except RevisionMismatch as error:
            self._record_conflict(resource, error.current)
            raise
        self.caches.record_write(resource, record.revision)
        if resource is EVENTS:
            self._events.discard(key)
        return record.revision

    async def adopt_events(self) -> None:
        """Make this server responsible for deleting old Events that other servers wrote.

        Those servers may be offline and unable to delete their own old Events.
        """
        for entry in sorted((await self.caches.fresh(EVENTS)).page().entries, key=lambda each: each.revision):
            if entry.key not in self._events:
                await self._retain_event(entry.key, entry.revision, size=entry.footprint)

    def _paced(
        self, queue: WriteQueue, resource: AnyResource, key: Key, *, size_bytes: int
    ) -> AbstractAsyncContextManager[None]:
        if self._pacing is None:
            return nullcontext()
        # etcd also sends the previous version of the object to every server.
        return self._pacing.writing(queue, size_bytes + self.caches.bytes_at(resource, key))

    @asynccontextmanager
    async def _alone_in(self, queue: WriteQueue) -> AsyncIterator[None]:
        """Run the large writes of a queue one after another.

        The etcd store slows down large writes. If they queued there, one namespace could delay the others,
        and make the store appear to hang.
        """
        lock = self._large_writes.setdefault(queue, asyncio.Lock())
        async with AsyncExitStack() as stack:
            try:
                async with time_limit(LARGE_WRITE_WAIT_SECONDS):
                    await stack.enter_async_context(lock)
            except TimeoutError as error:
                raise TooManyRequests(
                    "the server is still storing other large objects of this namespace. Retry later",
                    retry_after=1,
                ) from error
            yield

    async def _retain_event(self, key: Key, revision: int, *, size: int) -> None:
        for evicted, expected in self._events.add(key, revision, size).items():
            with suppress(RevisionMismatch):  # The Event was updated or deleted.
                # The Event may belong to another namespace, whose pacing must not delay this write.
                await self._remove(EVENTS, evicted, expected=expected)

    def _record_conflict(self, resource: AnyResource, current: Record | None) -> None:
        """After a write conflict, make the next read wait until the competing write is visible."""
        if current is not None and not current.damage:
            self.caches.record_write(resource, current.revision)

    async def all(self, resource: AnyResource) -> Iterable[JsonObject]:
        """Return every object of a resource, in the same form as `list`."""
        return await self.list(resource, "")


def _listed(entry: CacheEntry) -> JsonObject:
    tree = StoredObject(entry.raw, entry.revision).tree()
    if entry.namespace:
        tree["metadata"].pop("managedFields", None)
    return tree


def _entry(cache: WatchCache, resource: AnyResource, key: Key) -> CacheEntry | None:
    entry = cache.get(key.namespace, key.name)
    if entry is None and key in cache.quarantined:
        raise quarantined_error(resource, key)
    return entry
