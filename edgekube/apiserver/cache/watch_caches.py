"""The watch caches of all resources, with read-your-writes consistency."""

import asyncio
from collections.abc import Awaitable, Iterable, Iterator, Mapping
from dataclasses import dataclass

import msgspec

from edgekube.api.errors import NotFound, Timeout
from edgekube.api.resource import AnyResource
from edgekube.apiserver.cache import (
    CacheEntry,
    Decode,
    SelectableField,
    WatchCache,
    entry_decoder,
    field_selectors,
)
from edgekube.apiserver.cache.store_keys import prefix_of
from edgekube.lib.json_types import JsonObject
from edgekube.lib.metrics import MetricFamily, Sample
from edgekube.store.base import Record, Store

Path = tuple[str, str]
FRESH_TIMEOUT_SECONDS = 10.0
"""Seconds a request waits for the cache to catch up with the store."""


async def _patiently(wait: Awaitable[object]) -> None:
    try:
        async with asyncio.timeout(FRESH_TIMEOUT_SECONDS):
            await wait
    except TimeoutError as error:
        raise Timeout("the server's cache does not keep up with its store", retry_after=1) from error


def _selectable(row: AnyResource) -> dict[str, SelectableField]:
    return {
        label: SelectableField(
            ".".join(path),
            field_selectors.value_if_absent(label),
            field_selectors.FALLBACK_FIELDS.get((row.group_resource, label), ""),
        )
        for label, path in field_selectors.paths_of(row).items()
        if path[0] != "metadata"
    }


def _defaults(schema: JsonObject) -> JsonObject:
    """Return the part of a schema that has defaults; {} when it has none."""
    found: JsonObject = {"default": schema["default"]} if "default" in schema else {}
    below = {
        name: left for name, inner in (schema.get("properties") or {}).items() if (left := _defaults(inner))
    }
    if below:
        found["properties"] = below
    for word in ("items", "additionalProperties"):
        if isinstance(schema.get(word), dict) and (left := _defaults(schema[word])):
            found[word] = left
    return found


@dataclass(frozen=True, slots=True)
class _EntryDecoders:
    """Selectable fields and schema defaults by which a resource's entries are decoded."""

    selectable: Mapping[str, SelectableField]
    defaults: JsonObject

    @classmethod
    def of(cls, row: AnyResource) -> "_EntryDecoders":
        return cls(_selectable(row), _defaults(row.custom.schema) if row.custom is not None else {})

    def decoder(self, row: AnyResource) -> Decode:
        """Return what makes entries; custom resources from before a default was there get it now."""
        decode = entry_decoder(self.selectable)
        custom = row.custom
        if not self.defaults or custom is None:
            return decode

        def filled(record: Record) -> CacheEntry:
            tree = msgspec.json.decode(record.value)
            custom.fill(tree)
            return decode(msgspec.structs.replace(record, value=msgspec.json.encode(tree)))

        return filled


class WatchCaches:
    """The watch caches of all resources of the scheme."""

    def __init__(self, store: Store, rows: Iterable[AnyResource]) -> None:
        self.store = store
        self._caches: dict[Path, WatchCache] = {}
        self._written: dict[Path, int] = {}
        self._group: asyncio.TaskGroup | None = None
        self._tasks: dict[Path, asyncio.Task[None]] = {}
        self._looks: dict[Path, _EntryDecoders] = {}
        for row in rows:
            self._add(row)

    def _add(self, row: AnyResource) -> WatchCache:
        path = (row.group, row.plural)
        looks = _EntryDecoders.of(row)
        self._looks[path] = looks
        cache = self._caches[path] = WatchCache(self.store, prefix_of(row), looks.decoder(row))
        return cache

    async def serve(self, row: AnyResource) -> None:
        """Add the cache of a custom resource and wait until it is filled; replace it if its fields changed."""
        path = (row.group, row.plural)
        if path in self._caches and self._looks[path] == _EntryDecoders.of(row):
            return
        self.drop(row)
        cache = self._add(row)
        if self._group is not None:
            self._start(path, cache, self._group)
            await cache.ready.wait()

    def drop(self, row: AnyResource) -> None:
        """Remove a cache; its watches end."""
        path = (row.group, row.plural)
        if task := self._tasks.pop(path, None):
            task.cancel()
        cache = self._caches.pop(path, None)
        if cache is not None:
            cache.close()
        self._looks.pop(path, None)

    def _start(self, path: Path, cache: WatchCache, group: asyncio.TaskGroup) -> None:
        self._tasks[path] = group.create_task(cache.run(), name=f"cache-{path[1]}.{path[0]}")

    def __iter__(self) -> Iterator[tuple[str, WatchCache]]:
        for (group, plural), cache in tuple(self._caches.items()):
            yield (f"{plural}.{group}" if group else plural), cache

    def of(self, row: AnyResource) -> WatchCache:
        """Return a resource's cache without waiting."""
        return self._caches[row.group, row.plural]

    def record_write(self, row: AnyResource, revision: int) -> None:
        """Record the revision of a write, which later reads must show."""
        path = (row.group, row.plural)
        if revision > self._written.get(path, 0):
            self._written[path] = revision

    def record_progress(self, row: AnyResource, revision: int) -> None:
        """Record that a cache has had all changes up to `revision`: another server can be watched from its lists then."""
        cache = self._caches.get((row.group, row.plural))
        if cache is not None and cache.ready.is_set():
            cache.progress = max(cache.progress, revision)

    async def fresh(self, row: AnyResource) -> WatchCache:
        """Return a resource's cache once it shows every write acknowledged so far."""
        path = (row.group, row.plural)
        cache = self._caches.get(path)
        if cache is None:
            raise NotFound("the server could not find the requested resource")
        written = self._written.get(path, 0)
        if written > cache.revision:
            await _patiently(cache.wait_for(written))
        if not cache.ready.is_set():
            await _patiently(cache.ready.wait())
        return cache

    def is_empty(self, row: AnyResource) -> bool:
        """Whether it is certain, without waiting, that a resource has no objects."""
        path = (row.group, row.plural)
        cache = self._caches.get(path)
        return (
            cache is not None
            and not len(cache)
            and cache.ready.is_set()
            and self._written.get(path, 0) <= cache.revision
        )

    @property
    def ready(self) -> bool:
        """Whether every cache has its first list."""
        return all(cache.ready.is_set() for cache in self._caches.values())

    @property
    def is_following(self) -> bool:
        """Whether the caches get the store's changes: not before `run`, nor after it."""
        return self._group is not None

    def collect_metrics(self, rows: Iterable[AnyResource]) -> Iterable[MetricFamily]:
        """Yield the numbers of objects and of watch events; `rows` name the versions."""
        yield MetricFamily(
            "apiserver_storage_objects",
            "gauge",
            "Stored objects by resource.",
            ("resource",),
            [Sample((name,), len(cache)) for name, cache in self],
        )
        versions = {(row.group, row.plural): row.version for row in rows}
        yield MetricFamily(
            "apiserver_watch_events_total",
            "counter",
            "Events sent to watches.",
            ("group", "version", "resource"),
            [
                Sample((group, versions.get((group, plural), ""), plural), cache.told)
                for name, cache in self
                for plural, _, group in (name.partition("."),)
                if cache.told
            ],
        )

    async def filled(self) -> None:
        """Wait until every cache has its first list."""
        for cache in self._caches.values():
            await cache.ready.wait()

    async def run(self) -> None:
        """Follow the store until cancelled."""
        async with asyncio.TaskGroup() as group:
            self._group = group
            for path, cache in tuple(self._caches.items()):
                self._start(path, cache, group)
            # The group ends with us, not with its last task: others may come.
            try:
                await asyncio.Event().wait()
            finally:
                self._group = None
