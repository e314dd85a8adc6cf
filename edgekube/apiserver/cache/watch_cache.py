"""The watch cache of one resource, which serves all reads from memory.

The cache holds the current objects and the recent events. One task, `run`, lists and watches the store. All
other methods are called directly on the event loop.

Revision numbers come from the store. The cache's `revision` attribute advances only when an object of this
resource changes.

A stored object that cannot be read is quarantined. It is then neither served nor reported as deleted.
"""

import asyncio
import logging
from bisect import bisect_left, bisect_right, insort
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

import msgspec

from edgekube.api.errors import Expired
from edgekube.api.resource import Key
from edgekube.api.selectors import ANY_FIELDS, EVERYTHING, FieldMatcher, LabelMatcher
from edgekube.apiserver.cache.entry import CacheEntry, Decode
from edgekube.apiserver.cache.event import CacheEvent
from edgekube.apiserver.cache.fanout import WatcherQueue
from edgekube.apiserver.cache.pagination import ListPage, roll_back, select_page, select_page_cooperatively
from edgekube.apiserver.cache.watcher import Watcher, WatchFilter
from edgekube.apiserver.store.base import Compacted, Record, Store, StoreEvent, StoreUnavailable
from edgekube.lib.aio import race
from edgekube.lib.time_budget import TimeBudget

log = logging.getLogger(__name__)

HISTORY_EVENTS = 1024
"""The number of changes to keep for watches that start at an older revision."""
HISTORY_BYTES = 4 << 20
WATCHER_QUEUE_LIMIT = 4096
"""The maximum number of queued events for one watcher. A watch that exceeds it is terminated."""
RETRY_SECONDS = 1.0
"""The delay before retrying after a store error."""
NODE_NAME = "spec.nodeName"
INDEXED = ("metadata.name", "spec.nodeName", "metadata.namespace")
"""The indexed fields, with the most selective one first."""
Bucket = tuple[str, str]
ALL: Bucket = ("", "")


Group = dict[Watcher, None]


class WatcherIndex:
    """Groups watchers so that the watchers of a changed object can be found quickly.

    Each watcher is filed under the first indexed field for which its selector requires an exact value.
    Watchers with equal filters form a group, so each filter is evaluated only once per event.

    With this index, an event stays cheap even if a thousand watchers each select a different node.
    """

    def __init__(self) -> None:
        self._buckets: dict[Bucket, dict[WatchFilter, Group]] = {}

    def add(self, watcher: Watcher) -> None:
        """Add a watcher to the index."""
        groups = self._buckets.setdefault(_bucket(watcher.filter), {})
        groups.setdefault(watcher.filter, {})[watcher] = None

    def remove(self, watcher: Watcher) -> None:
        """Remove a watcher from the index."""
        bucket = _bucket(watcher.filter)
        watch_filter = watcher.filter
        groups = self._buckets.get(bucket, {})
        group = groups.get(watch_filter, {})
        group.pop(watcher, None)
        if not group:
            groups.pop(watch_filter, None)
        if not groups:
            self._buckets.pop(bucket, None)

    def all(self) -> Sequence[Watcher]:
        """Return every watcher."""
        return [w for groups in self._buckets.values() for group in groups.values() for w in group]

    def candidates(
        self, entry: CacheEntry, previous: CacheEntry | None
    ) -> Iterator[tuple[WatchFilter, Group]]:
        """Yield each group of watchers that may match an object before or after a change."""
        yield from self._groups(ALL)
        for field in INDEXED:
            now = entry.fields.get(field, "")
            yield from self._groups((field, now))
            if previous is not None and (before := previous.fields.get(field, "")) != now:
                yield from self._groups((field, before))

    def _groups(self, bucket: Bucket) -> Iterable[tuple[WatchFilter, Group]]:
        groups = self._buckets.get(bucket)
        return groups.items() if groups else ()


def _bucket(watch_filter: WatchFilter) -> Bucket:
    for field in INDEXED:
        value = watch_filter.exact(field)
        if value is not None:
            return (field, value)
    return ALL


class _Unreadable(Exception):
    """A stored object cannot be read. The message gives the reason."""


class WatchCache:
    """Caches the objects under a key prefix and their recent changes (cacher.Cacher in Kubernetes).

    The prefix ends with `/`. The `ready` event is set when the initial list is loaded. Do not read from the
    cache before that.

    `model` is the type as which clients in this process decode the objects. A listed object that does not
    have this type is quarantined, because it would make their whole list fail. `on_quarantine_change` is
    called after a list that has changed `quarantined`. `on_changes` receives the weight of new events.
    """

    def __init__(
        self,
        store: Store,
        prefix: str,
        decode: Decode,
        *,
        model: type = dict,
        on_quarantine_change: Callable[[], None] = lambda: None,
        on_changes: Callable[[int], None] = lambda _weight: None,
        window: int = HISTORY_EVENTS,
        window_bytes: int = HISTORY_BYTES,
        buffer: int = WATCHER_QUEUE_LIMIT,
    ) -> None:
        self.prefix = prefix
        self.ready = asyncio.Event()
        self.revision = 0
        self.progress = 0
        """A store revision up to which the cache is known to be current.

        Used when there are several servers.
        """
        self.floor = 0
        """The oldest revision after which a watch can start."""
        self.events_sent = 0
        """The total number of events given to watchers."""
        self.quarantined: Mapping[Key, Record] = {}
        """The stored objects that cannot be read. The `damage` of each record gives the reason."""
        self.namespace_bytes: dict[str, int] = {}
        """The total footprint of the objects in each namespace."""
        self._store = store
        self._changes_during_list: dict[str, tuple[int, Record | None]] | None = {}
        """The revision and result of each key's last change during a list.

        It is None after the list, and as soon as the watch has expired.
        """
        self._model = model
        self._on_quarantine_change = on_quarantine_change
        self._on_changes = on_changes
        self._decode = decode
        self._window = window
        self._window_bytes = window_bytes
        self._buffer = buffer
        self._entries: dict[str, CacheEntry] = {}
        self._paths: list[str] = []
        """The paths of the entries, sorted."""
        self._paths_by_node: dict[str, set[str]] = {}
        """The paths by `spec.nodeName`. The Node authorizer lists a node's pods after every pod change."""
        self._history: deque[CacheEvent] = deque()
        self.history_bytes = 0
        self._watchers = WatcherIndex()
        self._fanout = WatcherQueue()
        self._revision_waiters: list[tuple[int, asyncio.Future[None]]] = []

    # ---- reading ----

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, namespace: str, name: str) -> CacheEntry | None:
        """Return one cached object, or None if it is missing.

        Pass "" as `namespace` for a cluster-scoped object.
        """
        return self._entries.get(f"{namespace}/{name}" if namespace else name)

    def quarantined_keys(self, namespace: str) -> list[Key]:
        """Return the sorted keys of the quarantined objects in a namespace, or in all if it is ""."""
        return sorted(key for key in self.quarantined if namespace in {"", key.namespace})

    def page(
        self,
        namespace: str = "",
        *,
        labels: LabelMatcher = EVERYTHING,
        fields: FieldMatcher = ANY_FIELDS,
        limit: int = 0,
        after: str = "",
        at: int = 0,
    ) -> ListPage:
        """Return one page of matching objects, sorted by their `namespace/name` path.

        Args:
            namespace: The namespace to list, or "" for all namespaces.
            limit: The maximum number of objects, or 0 for no limit.
            after: The page starts after the object with this path.
            at: An earlier revision to read, or 0 for the current state. Reading all pages of a list at the
                same revision keeps them consistent.

        Raises:
            Expired: Revision `at` is older than the changes that the cache still holds.
        """
        watch_filter = WatchFilter(namespace, "", labels, fields)
        return select_page(self.candidates(watch_filter, after=after, at=at), watch_filter, limit=limit)

    def candidates(self, watch_filter: WatchFilter, *, after: str = "", at: int = 0) -> ListPage:
        """Return the cached objects that may match a request, judging by its namespace, name and node.

        The result is a copy, so later changes to the cache do not affect it.

        Args:
            after: The result starts after the object with this `namespace/name` path.
            at: An earlier revision to read, or 0 for the current state.
        """
        start, end = self._range(watch_filter)
        if after:
            start = max(start, bisect_right(self._paths, after))
        newest = max(self.revision, self.progress)
        at = min(at, newest)
        paths = self._paths_in(start, end, node=watch_filter.exact(NODE_NAME))
        entries = [self._entries[path] for path in paths]
        if at and (past := self._state_at(at)):
            prefix = f"{watch_filter.namespace}/" if watch_filter.namespace else ""
            within = {path: past[path] for path in past if path > after and path.startswith(prefix)}
            roll_back(entries, paths, within)
        return ListPage(entries, at or newest)

    def _paths_in(self, start: int, end: int, *, node: str | None) -> list[str]:
        """Return a slice of the sorted paths. If a node is given, return only the paths of its objects."""
        if not node or start >= end:
            return self._paths[start:end]
        on_node = sorted(self._paths_by_node.get(node, ()))
        return on_node[bisect_left(on_node, self._paths[start]) : bisect_right(on_node, self._paths[end - 1])]

    def _range(self, watch_filter: WatchFilter) -> tuple[int, int]:
        """Return the start and end index of the objects in a request's namespace or with its name.

        The indexes refer to the cache's sorted list of `namespace/name` paths.
        """
        namespace = watch_filter.namespace
        name = watch_filter.exact("metadata.name")
        path = f"{namespace}/{name}" if namespace else name or ""
        if name is not None and (namespace or path in self._entries):
            start = bisect_left(self._paths, path)
            return start, bisect_right(self._paths, path, start)
        if not namespace:
            return 0, len(self._paths)
        return bisect_left(self._paths, f"{namespace}/"), bisect_left(self._paths, f"{namespace}0")

    def _state_at(self, at: int) -> dict[str, CacheEntry | None]:
        """Return the earlier cache entry of each object that has changed since revision `at`.

        The result is keyed by `namespace/name` path. A value of None means that the object did not exist at
        that revision.
        """
        self._check_not_expired(at)
        past: dict[str, CacheEntry | None] = {}
        for cache_event in reversed(self._history):
            if cache_event.revision <= at:
                break
            past[cache_event.entry.path] = cache_event.previous
        return past

    async def wait_for(self, revision: int) -> None:
        """Wait until the cache has reached `revision`, so that clients read their own writes.

        `revision` must be the revision of a change to an object of this cache's resource. Otherwise the call
        may never return.
        """
        if revision > self.revision:
            future = asyncio.get_running_loop().create_future()
            self._revision_waiters.append((revision, future))
            await future

    # ---- watching ----

    def watch(
        self,
        after: int | None,
        *,
        namespace: str = "",
        name: str = "",
        labels: LabelMatcher = EVERYTHING,
        fields: FieldMatcher = ANY_FIELDS,
    ) -> Watcher:
        """Start a watch. The caller must close the returned watcher.

        Args:
            after: Only changes after this revision are sent. With None, the watch starts with an ADDED event
                for every existing object.
            namespace: The namespace to watch, or "" for all namespaces.
            name: The name of the object to watch, or "" for all objects.

        Raises:
            Expired: Revision `after` is older than the changes that the cache still holds.
        """
        watch_filter = WatchFilter(namespace, name, labels, fields)
        initial: Sequence[CacheEntry] = ()
        if after is None:
            initial = self._selected(watch_filter)
            self.events_sent += len(initial)
        else:
            self._check_not_expired(after)
        watcher = Watcher(
            watch_filter,
            initial=initial,
            limit=self._buffer,
            fanout=self._fanout,
            current=lambda: self.revision,
            close=self._watchers.remove,
        )
        if after is not None:
            for cache_event in self._history:
                if cache_event.revision > after and (event := watch_filter.event(cache_event)) is not None:
                    watcher.offer(event)
        self._watchers.add(watcher)
        return watcher

    async def watch_with_initial_events(
        self, namespace: str, *, labels: LabelMatcher, fields: FieldMatcher
    ) -> Watcher:
        """Start a watch that begins with an ADDED event for every existing object that matches.

        Unlike the `watch` method, this method does not block the event loop while it filters a large number
        of objects.

        Args:
            namespace: The namespace to watch, or "" for all namespaces.
        """
        watcher = self.watch(self.revision, namespace=namespace, labels=labels, fields=fields)
        try:
            page = await select_page_cooperatively(self.candidates(watcher.filter), watcher.filter, limit=0)
        except BaseException:
            watcher.close()
            raise
        watcher.begin_with(page.entries)
        self.events_sent += len(page.entries)
        return watcher

    def _selected(self, watch_filter: WatchFilter) -> Sequence[CacheEntry]:
        entries = self.candidates(watch_filter).entries
        return list(filter(watch_filter.matches, entries)) if watch_filter.has_selectors else entries

    def _check_not_expired(self, revision: int) -> None:
        if revision < self.floor:
            raise Expired(f"too old resource version: {revision} ({self.floor})")

    def close(self) -> None:
        """Close all watches, because the resource is no longer served."""
        for watcher in self._watchers.all():
            watcher.close()

    # ---- synchronizing with the store ----

    async def run(self) -> None:
        """Fill the watch cache by listing and then watching the store, until canceled.

        After an outage, the watch resumes at the last revision. The store is listed again only if it has
        compacted the missed changes, or if an object enters or leaves the quarantine.
        """
        self._changes_during_list = {}
        while True:
            try:
                await self._continue_watching()
                self.ready.clear()
                self._changes_during_list = {}
            except Compacted:
                log.info(
                    "the datastore watch on %s expired because its revision was compacted. Listing "
                    "the objects again",
                    self.prefix,
                )
                self.ready.clear()
                self._changes_during_list = {}
            except StoreUnavailable as error:
                log.warning(
                    "the datastore watch on %s failed: %s; retrying in %g s",
                    self.prefix,
                    error,
                    RETRY_SECONDS,
                )
                await asyncio.sleep(RETRY_SECONDS)

    async def _continue_watching(self) -> None:
        """Load the cache unless it is loaded, and continue like `_watch_store`.

        The watch starts before the list. If clients write fast, the store's history is shorter than a list
        takes, so a watch that started afterward would expire every time.
        """

        async def list_and_wait() -> None:
            await self._list()
            await asyncio.Event().wait()

        if self._changes_during_list is None:
            await self._watch_store(self.revision)
        else:
            revision = (await self._store.list(self.prefix, limit=1)).revision
            await race(self._watch_store(revision), list_and_wait())

    async def _watch_store(self, after: int) -> None:
        """Apply the store's changes to the cache. Return when an object enters or leaves the quarantine.

        No watch event can express that, so the caller lists the store again, and so do all watchers.
        """
        try:
            async for batch in self._store.watch(self.prefix, after=after):
                self._apply(batch)
        except (Compacted, _Unreadable) as error:
            # `run` resumes only several event loop iterations later. Until then, reads would get old objects.
            self.ready.clear()
            self._changes_during_list = None
            if isinstance(error, Compacted):
                raise
        else:
            raise StoreUnavailable("the watch on the datastore ended unexpectedly")

    def _apply(self, batch: Sequence[StoreEvent]) -> None:
        if self._changes_during_list is not None:
            for change in batch:
                record = change.record
                self._changes_during_list[record.key] = (record.revision, None if change.deleted else record)
        elif changes := [change for change in batch if change.record.revision > self.revision]:
            self._publish(filter(None, map(self._cache_event, changes)), changes[-1].record.revision)

    def _entry(self, record: Record, *, model: type = dict) -> CacheEntry:
        """Decode a stored object. Raise _Unreadable if it is damaged or is not a valid `model`."""
        if record.damage:
            raise _Unreadable(record.damage)
        try:
            entry = self._decode(record)
            if model is not dict:
                msgspec.json.decode(record.value, type=model)
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise _Unreadable(f"it cannot be decoded: {error}") from error
        if self.prefix + entry.path != record.key:
            raise _Unreadable("it has the name of another object")
        return entry

    def _key(self, store_key: str) -> Key:
        namespace, _, name = store_key.removeprefix(self.prefix).rpartition("/")
        return Key(namespace, name)

    def _cache_event(self, change: StoreEvent) -> CacheEvent | None:
        if self.quarantined and self._key(change.record.key) in self.quarantined:
            raise _Unreadable("its previous version is quarantined")
        previous = self._entries.get(change.record.key.removeprefix(self.prefix))
        if change.deleted:
            return self._deletion_event(previous, change.record.revision) if previous else None
        return CacheEvent(self._entry(change.record), previous)

    @staticmethod
    def _deletion_event(last: CacheEntry, revision: int) -> CacheEvent:
        return CacheEvent(last.at(revision), last, deleted=True)

    async def _list(self) -> None:
        page = await self._store.list(self.prefix)
        entries: dict[str, CacheEntry] = {}
        quarantined: dict[Key, Record] = {}

        def load(record: Record) -> None:
            try:
                entry = self._entry(record, model=self._model)
            except _Unreadable as error:
                log.warning("the stored object %s is quarantined, because %s", record.key, error)
                quarantined[self._key(record.key)] = msgspec.structs.replace(
                    record, value=b"", damage=str(error)
                )
            else:
                entries[entry.path] = entry

        budget = TimeBudget()
        for record in page.records:
            await budget.checkpoint()
            load(record)
        if self._changes_during_list is None:
            return  # The watch has just expired, so the list is outdated. `run` starts another one.
        # Nothing below may yield to the event loop, because the watch would then add further changes.
        revision = page.revision
        for key, (changed_at, latest) in self._changes_during_list.items():
            if changed_at > page.revision:
                revision = max(revision, changed_at)
                entries.pop(key.removeprefix(self.prefix), None)
                quarantined.pop(self._key(key), None)
                if latest is not None:
                    load(latest)
        self._changes_during_list = None
        has_changed = quarantined != self.quarantined
        self.quarantined = quarantined
        self._replace_contents(entries, revision)
        if has_changed:
            self._on_quarantine_change()

    def _replace_contents(self, entries: dict[str, CacheEntry], revision: int) -> None:
        """Replace the contents of the cache with a fresh list from the store.

        The changes between the last known revision and this list cannot be reconstructed. The history is
        therefore cleared and every watch ends with 410 Gone, which makes its client list again.
        """
        self._entries = entries
        self._paths = sorted(self._entries)
        self._paths_by_node = {}
        self.namespace_bytes = {}
        for path, entry in entries.items():
            self._count_bytes(entry, 1)
            self._index_by_node(path, old=None, new=entry)
        self._history.clear()
        self.history_bytes = 0
        self.floor = revision
        for watcher in self._watchers.all():
            watcher.expire()
        self._publish((), revision)
        self.ready.set()

    def _publish(self, cache_events: Iterable[CacheEvent], revision: int) -> None:
        before = self.history_bytes
        for cache_event in cache_events:
            self._store_entry(cache_event)
            self._history.append(cache_event)
            self.history_bytes += cache_event.weight
            for watch_filter, watchers in self._watchers.candidates(cache_event.entry, cache_event.previous):
                if (event := watch_filter.event(cache_event)) is not None:
                    self.events_sent += len(watchers)
                    for watcher in watchers:
                        watcher.offer(event)
            cache_event.drop_encoded()
        self._fanout.start()
        added = self.history_bytes - before
        self._trim()
        self.revision = revision
        self._on_changes(added)
        still_waiting = []
        for awaited_revision, future in self._revision_waiters:
            if awaited_revision > revision:
                still_waiting.append((awaited_revision, future))
            elif not future.done():
                future.set_result(None)
        self._revision_waiters = still_waiting

    def _store_entry(self, cache_event: CacheEvent) -> None:
        path = cache_event.entry.path
        new = None if cache_event.deleted else cache_event.entry
        old = self._entries.get(path)
        self._index_by_node(path, old=old, new=new)
        self._count_bytes(old, -1)
        self._count_bytes(new, 1)
        if cache_event.deleted:
            del self._entries[path], self._paths[bisect_left(self._paths, path)]
            return
        if path not in self._entries:
            insort(self._paths, path)
        self._entries[path] = cache_event.entry

    def _count_bytes(self, entry: CacheEntry | None, sign: int) -> None:
        if entry is not None and (
            total := self.namespace_bytes.pop(entry.namespace, 0) + sign * entry.footprint
        ):
            self.namespace_bytes[entry.namespace] = total

    def _index_by_node(self, path: str, *, old: CacheEntry | None, new: CacheEntry | None) -> None:
        old_node = old.fields.get(NODE_NAME) if old else None
        new_node = new.fields.get(NODE_NAME) if new else None
        if old_node == new_node:
            return
        if old_node:
            self._paths_by_node[old_node].remove(path)
            if not self._paths_by_node[old_node]:
                del self._paths_by_node[old_node]
        if new_node:
            self._paths_by_node.setdefault(new_node, set()).add(path)

    def _trim(self) -> None:
        while len(self._history) > self._window or (
            self.history_bytes > self._window_bytes and len(self._history) > 1
        ):
            self.drop_oldest_event()

    def drop_oldest_event(self) -> None:
        """Shorten the history by one event."""
        dropped = self._history.popleft()
        self.history_bytes -= dropped.weight
        self.floor = dropped.revision

    def expire_stalled_watchers(self) -> None:
        """End the watches that have not taken the events that were queued at the previous call."""
        for watcher in self._watchers.all():
            watcher.expire_if_stalled()
