"""Manages the watch caches of all resources and provides read-your-writes consistency."""

import asyncio
from collections.abc import Awaitable, Iterable, Iterator, Mapping

import msgspec

from edgekube.api.errors import NotFound, RequestEntityTooLarge, Timeout
from edgekube.api.resource import AnyResource, Key
from edgekube.apiserver.cache import (
    CacheEntry,
    Decode,
    SelectableField,
    WatchCache,
    entry_decoder,
    field_selectors,
)
from edgekube.apiserver.cache.store_keys import prefix_of
from edgekube.apiserver.store.base import Record, Store
from edgekube.lib.aio import Signal
from edgekube.lib.metrics import MetricFamily, Sample
from edgekube.lib.supervisor import Component, LoopGroup
from edgekube.lib.tasks import time_limit

Path = tuple[str, str]
FRESH_TIMEOUT_SECONDS = 10.0
"""The longest time that a request waits for the cache to catch up with the store."""
ALL_HISTORY_BYTES = 16 << 20
"""The limit on the histories of all resources together."""
HISTORY_CHECK_BYTES = 1 << 20
BACKLOG_CHECK_BYTES = 16 << 20
"""Stalled watches are ended after each such amount of changes. Together, they hold at most twice as much."""


async def _wait_with_timeout(wait: Awaitable[object]) -> None:
    try:
        async with time_limit(FRESH_TIMEOUT_SECONDS):
            await wait
    except TimeoutError as error:
        raise Timeout(
            "timed out waiting for the watch cache to catch up with the store", retry_after=1
        ) from error


def _selectable(resource: AnyResource) -> dict[str, SelectableField]:
    return {
        label: SelectableField(
            ".".join(path),
            field_selectors.value_if_absent(label),
            field_selectors.FALLBACK_FIELDS.get((resource.group_resource, label), ""),
        )
        for label, path in field_selectors.paths_of(resource).items()
        if path[0] != "metadata"
    }


def _decoder(resource: AnyResource, versions: Iterable[AnyResource]) -> Decode:
    """Return a function that decodes a store record into a cache entry.

    A custom resource is pruned and gets defaults by the current schema of the version in which it is stored.
    """
    decode = entry_decoder(_selectable(resource))
    kinds = {each.api_version: each.custom for each in versions}

    def with_schema(record: Record) -> CacheEntry:
        tree = msgspec.json.decode(record.value, type=dict)
        custom = kinds.get(str(tree.get("apiVersion")))
        if custom is None:
            return decode(record)
        custom.prune(tree)
        try:
            custom.fill(tree)
        except RequestEntityTooLarge:
            # The defaults were added to the schema later. The object must stay readable and deletable.
            return decode(record)
        return decode(msgspec.structs.replace(record, value=msgspec.json.encode(tree)))

    return with_schema if kinds else decode


class WatchCaches:
    """Holds one watch cache for each resource that the API server serves."""

    def __init__(self, store: Store, resources: Iterable[AnyResource]) -> None:
        self.store = store
        self.quarantined: Mapping[str, Mapping[Key, Record]] = {}
        """The quarantined objects of each resource that has any, by names such as `deployments.apps`."""
        self.quarantine_changed = Signal()
        self._caches: dict[Path, WatchCache] = {}
        self._last_written: dict[Path, int] = {}
        self._group: LoopGroup | None = None
        self._tasks: dict[Path, asyncio.Task[None]] = {}
        self._changed_bytes = 0
        for resource in resources:
            self._add(resource)

    def _add(self, resource: AnyResource, versions: Iterable[AnyResource] = ()) -> WatchCache:
        path = (resource.group, resource.plural)
        cache = self._caches[path] = WatchCache(
            self.store,
            prefix_of(resource),
            _decoder(resource, versions),
            model=resource.type,
            on_quarantine_change=self._collect_quarantined,
            on_changes=self._limit_old_versions,
        )
        return cache

    def _limit_old_versions(self, weight: int) -> None:
        """Limit the outdated versions of objects that histories and the queues of watches keep in memory."""
        before = self._changed_bytes
        self._changed_bytes += weight
        caches = self._caches.values()
        if before // HISTORY_CHECK_BYTES < self._changed_bytes // HISTORY_CHECK_BYTES:
            while sum(cache.history_bytes for cache in caches) > ALL_HISTORY_BYTES:
                max(caches, key=lambda cache: cache.history_bytes).drop_oldest_event()
        if self._changed_bytes >= BACKLOG_CHECK_BYTES:
            self._changed_bytes = 0
            for cache in caches:
                cache.expire_stalled_watchers()

    def _collect_quarantined(self) -> None:
        self.quarantined = {name: cache.quarantined for name, cache in self if cache.quarantined}
        self.quarantine_changed.notify()

    async def serve(self, resource: AnyResource, versions: Iterable[AnyResource]) -> None:
        """Add the cache for a custom resource and wait for its initial list.

        An existing cache is replaced. This ends its watches, which still use the previous definition.

        Args:
            resource: The storage version.
            versions: All versions in which objects may be stored.
        """
        path = (resource.group, resource.plural)
        self.drop(resource)
        cache = self._add(resource, versions)
        if self._group is not None:
            self._start(path, cache, self._group)
            await cache.ready.wait()

    def drop(self, resource: AnyResource) -> None:
        """Remove the cache of a resource and close its watches."""
        path = (resource.group, resource.plural)
        if (task := self._tasks.pop(path, None)) and self._group is not None:
            self._group.cancel(task)
        cache = self._caches.pop(path, None)
        if cache is not None:
            cache.close()
            self._collect_quarantined()

    def _start(self, path: Path, cache: WatchCache, group: LoopGroup) -> None:
        self._tasks[path] = group.start(Component(f"{path[1]}.{path[0]}".removesuffix("."), cache.run))

    def __iter__(self) -> Iterator[tuple[str, WatchCache]]:
        for (group, plural), cache in tuple(self._caches.items()):
            yield (f"{plural}.{group}" if group else plural), cache

    def of(self, resource: AnyResource) -> WatchCache:
        """Return the cache of a resource, without waiting for it to catch up with the store."""
        return self._caches[resource.group, resource.plural]

    def bytes_in(self, namespace: str) -> int:
        """Return the total footprint of a namespace's objects of all kinds."""
        return sum(cache.namespace_bytes.get(namespace, 0) for cache in self._caches.values())

    def bytes_at(self, resource: AnyResource, key: Key) -> int:
        """Return the footprint of an object. An empty name or namespace selects all."""
        cache = self._caches.get((resource.group, resource.plural))
        if cache is None:
            return 0
        if key.name:
            entry = cache.get(key.namespace, key.name)
            return entry.footprint if entry else 0
        sizes = cache.namespace_bytes
        return sizes.get(key.namespace, 0) if key.namespace else sum(sizes.values())

    def record_write(self, resource: AnyResource, revision: int) -> None:
        """Record the store revision of a write, so that later reads wait until the cache has it."""
        path = (resource.group, resource.plural)
        if revision > self._last_written.get(path, 0):
            self._last_written[path] = revision

    def last_written(self, resource: AnyResource) -> int:
        """Return the revision of this server's newest write of a resource, or 0 if there is none."""
        return self._last_written.get((resource.group, resource.plural), 0)

    def is_behind(self, resource: AnyResource, revision: int) -> bool:
        """Return whether a resource has a cache that has not reached a revision yet."""
        cache = self._caches.get((resource.group, resource.plural))
        return cache is not None and cache.revision < revision

    def record_progress(self, resource: AnyResource, revision: int) -> None:
        """Record that a resource's watch cache has received all changes up to `revision`.

        This lets a client list objects on this API server, and then use the list's resourceVersion to start a
        watch on another API server.
        """
        cache = self._caches.get((resource.group, resource.plural))
        if cache is not None and cache.ready.is_set():
            cache.progress = max(cache.progress, revision)

    async def fresh(self, resource: AnyResource) -> WatchCache:
        """Wait until a resource's cache contains every acknowledged write, and return the cache."""
        path = (resource.group, resource.plural)
        cache = self._caches.get(path)
        if cache is None:
            raise NotFound("the server could not find the requested resource")
        written = self._last_written.get(path, 0)
        if written > cache.revision:
            await _wait_with_timeout(cache.wait_for(written))
        if not cache.ready.is_set():
            await _wait_with_timeout(cache.ready.wait())
        return cache

    @property
    def is_following(self) -> bool:
        """Whether the `run` method, which keeps the watch caches synchronized with the store, is running."""
        return self._group is not None

    def collect_metrics(self, resources: Iterable[AnyResource]) -> Iterable[MetricFamily]:
        """Yield metrics that count the stored objects and the watch events of each resource.

        Args:
            resources: The served resources. Their API versions become the `version` label of the metrics.
        """
        yield MetricFamily(
            "apiserver_storage_objects",
            "gauge",
            "Stored objects by resource.",
            ("resource",),
            [Sample((name,), len(cache)) for name, cache in self],
        )
        versions = {(resource.group, resource.plural): resource.version for resource in resources}
        yield MetricFamily(
            "apiserver_watch_events_total",
            "counter",
            "Events sent to watches.",
            ("group", "version", "resource"),
            [
                Sample((group, versions.get((group, plural), ""), plural), cache.events_sent)
                for name, cache in self
                for plural, _, group in (name.partition("."),)
                if cache.events_sent
            ],
        )

    async def filled(self) -> None:
        """Wait until every watch cache has loaded its initial list of objects from the store."""
        for cache in self._caches.values():
            await cache.ready.wait()

    async def run(self) -> None:
        """Keep all caches synchronized with the store until canceled."""
        async with LoopGroup() as group:
            self._group = group
            for path, cache in tuple(self._caches.items()):
                self._start(path, cache, group)
            # Keep the task group open even if it has no tasks, because caches can be added later.
            try:
                await asyncio.Event().wait()
            finally:
                self._group = None
