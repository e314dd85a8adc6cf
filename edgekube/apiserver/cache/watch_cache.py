"""
The watch cache of one resource: current objects and recent events, from which every read is served.

One task (`run`) lists and watches the store; all else is plain calls on the event loop. Revisions
are the store's, but `revision` moves only with this resource's own changes.
"""

import asyncio
import logging
from bisect import bisect_left, bisect_right
from collections import deque
from collections.abc import Iterable, Sequence

import msgspec

from edgekube.api.errors import Expired
from edgekube.api.selectors import ANY_FIELDS, EVERYTHING, FieldMatcher, LabelMatcher
from edgekube.apiserver.cache.entry import CacheEntry, Decode
from edgekube.apiserver.cache.event import CacheEvent
from edgekube.apiserver.cache.fanout import WatcherQueue
from edgekube.apiserver.cache.selector_index import SelectorIndex
from edgekube.apiserver.cache.snapshot import ListPage, roll_back, select_page, select_page_cooperatively
from edgekube.apiserver.cache.watcher import Watcher, WatchFilter
from edgekube.apiserver.cache.watcher_index import WatcherIndex
from edgekube.lib.time_budget import TimeBudget
from edgekube.store.base import Compacted, Record, Store, StoreEvent, StoreUnavailable

log = logging.getLogger(__name__)

HISTORY_EVENTS = 1024
"""How many changes are kept for watches that start in the past."""
HISTORY_BYTES = 4 << 20
WATCHER_QUEUE_LIMIT = 4096
"""How many events may wait for one watcher before it is cut off."""
RETRY_SECONDS = 1.0
"""Seconds before the store is tried again after an error."""


class WatchCache:
    """
    The objects under `prefix` (which ends in `/`), current and of the recent past (cacher.Cacher).

    `ready` is set once the first list is in. Before that nothing may be read.
    """

    def __init__(
        self,
        store: Store,
        prefix: str,
        decode: Decode,
        *,
        window: int = HISTORY_EVENTS,
        window_bytes: int = HISTORY_BYTES,
        buffer: int = WATCHER_QUEUE_LIMIT,
    ) -> None:
        self.prefix = prefix
        self.ready = asyncio.Event()
        self.revision = 0
        self.progress = 0
        """A revision of the store that the cache is known to show, where there are several servers."""
        self.floor = 0
        """The oldest revision a watch may start after."""
        self.told = 0
        """How many events watchers were given."""
        self._store = store
        self._decode = decode
        self._window = window
        self._window_bytes = window_bytes
        self._buffer = buffer
        self._entries: dict[str, CacheEntry] = {}
        self._paths: list[str] = []
        self._listed: list[CacheEntry] = []
        """The entries in the order of their paths: a long list need not look each one up."""
        self._type_metas: set[bytes] = set()
        """All that entries have had since the store was listed."""
        self._index = SelectorIndex(self._listed)
        self._history: deque[CacheEvent] = deque()
        self._weight = 0
        self._watchers = WatcherIndex()
        self._fanout = WatcherQueue()
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []

    # ---- reading ----

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, namespace: str, name: str) -> CacheEntry | None:
        """Return one object; `namespace` is "" for cluster-scoped resources."""
        return self._entries.get(f"{namespace}/{name}" if namespace else name)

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
        """
        Return objects in order from the path after `after`, at most `limit` (0: all).

        `at` asks for the state as of an earlier revision, so that the pages of one list fit together.
        Raises Expired when that is no longer known.
        """
        chosen = WatchFilter(namespace, "", labels, fields)
        return select_page(self.candidates(chosen, after=after, at=at), chosen, limit=limit)

    def candidates(self, chosen: WatchFilter, *, after: str = "", at: int = 0) -> ListPage:
        """Return what `page` selects from: a copy, which later changes leave alone."""
        start, end = self._range(chosen)
        if after:
            start = max(start, bisect_right(self._paths, after))
        newest = max(self.revision, self.progress)
        at = min(at, newest)
        if at and (past := self._past(at)):
            prefix = f"{chosen.namespace}/" if chosen.namespace else ""
            within = {path: past[path] for path in past if path > after and path.startswith(prefix)}
            former = self._listed[start:end]
            roll_back(former, self._paths[start:end], within)
            return ListPage(former, at)
        entries = self._index.candidates(chosen, slice(start, end))
        return ListPage(entries, at or newest)

    def members_of(self, entries: Sequence[CacheEntry]) -> list[bytes] | None:
        """Return the `members` of entries, as a new list; None unless they have one `type_meta`."""
        if len(self._type_metas) > 1 and len({entry.type_meta for entry in entries}) > 1:
            return None
        return [entry.members for entry in entries]

    def _range(self, chosen: WatchFilter) -> tuple[int, int]:
        """Return the part of the paths that a filter can match."""
        namespace = chosen.namespace
        name = chosen.exact("metadata.name")
        path = f"{namespace}/{name}" if namespace else name or ""
        if name is not None and (namespace or path in self._entries):
            start = bisect_left(self._paths, path)
            return start, bisect_right(self._paths, path, start)
        if not namespace:
            return 0, len(self._paths)
        return bisect_left(self._paths, f"{namespace}/"), bisect_left(self._paths, f"{namespace}0")

    def _past(self, at: int) -> dict[str, CacheEntry | None]:
        """Return what was otherwise at revision `at`: older forms, and None for what was not there."""
        self._check(at)
        past: dict[str, CacheEntry | None] = {}
        for cache_event in reversed(self._history):
            if cache_event.revision <= at:
                break
            past[cache_event.entry.path] = cache_event.previous
        return past

    async def wait_for(self, revision: int) -> None:
        """
        Wait until the cache has reached `revision`, so that clients read their own writes.

        `revision` must be that of a change under the prefix, or it may take for ever.
        """
        if revision > self.revision:
            future = asyncio.get_running_loop().create_future()
            self._waiting.append((revision, future))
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
        """
        Watch changes with revision > `after`; None begins with an ADDED event for every object.

        Close the watcher in the end. Raises Expired when `after` is older than the window.
        """
        chosen = WatchFilter(namespace, name, labels, fields)
        initial: Sequence[CacheEntry] = ()
        if after is None:
            initial = self._selected(chosen)
            self.told += len(initial)
        else:
            self._check(after)
        watcher = Watcher(
            chosen,
            initial=initial,
            limit=self._buffer,
            fanout=self._fanout,
            current=lambda: self.revision,
            close=self._watchers.remove,
        )
        if after is not None:
            for cache_event in self._history:
                if cache_event.revision > after and (event := chosen.event(cache_event)) is not None:
                    watcher.offer(event)
        self._watchers.add(watcher)
        return watcher

    async def watch_with_initial_events(
        self, namespace: str, *, labels: LabelMatcher, fields: FieldMatcher
    ) -> Watcher:
        """Return the same watcher as `watch(None)`, but yield to the event loop while selecting its initial events."""
        watcher = self.watch(self.revision, namespace=namespace, labels=labels, fields=fields)
        try:
            page = await select_page_cooperatively(self.candidates(watcher.filter), watcher.filter, limit=0)
        except BaseException:
            watcher.close()
            raise
        watcher.begin_with(page.entries)
        self.told += len(page.entries)
        return watcher

    def _selected(self, chosen: WatchFilter) -> Sequence[CacheEntry]:
        entries = self.candidates(chosen).entries
        return list(filter(chosen.matches, entries)) if chosen.has_selectors else entries

    def _check(self, revision: int) -> None:
        if revision < self.floor:
            raise Expired(f"too old resource version: {revision} ({self.floor})")

    def close(self) -> None:
        """End every watch: the resource is no longer served."""
        for watcher in self._watchers.all():
            watcher.close()

    # ---- following the store ----

    async def run(self) -> None:
        """
        Follow the store's watch until cancelled; list again after a compaction.

        After an outage it goes on where it was. Only when the store no longer has what was missed is
        it listed again.
        """
        listed = False
        while True:
            try:
                if not listed:
                    await self._list()
                    listed = True
                await self._follow()
            except Compacted:
                log.info("%s: watch expired (revision compacted); listing again", self.prefix)
                self.ready.clear()
                listed = False
            except StoreUnavailable as error:
                log.warning("%s: watch failed: %s; retrying in %g s", self.prefix, error, RETRY_SECONDS)
                await asyncio.sleep(RETRY_SECONDS)

    async def _follow(self) -> None:
        async for changes in self._store.watch(self.prefix, after=self.revision):
            self._publish(filter(None, map(self._cache_event, changes)), changes[-1].record.revision)
        raise StoreUnavailable("the watch ended")

    def _entry(self, record: Record) -> CacheEntry | None:
        try:
            return self._decode(record)
        except msgspec.MsgspecError:
            # One object that nobody can read must not hide all the others.
            log.exception("%s cannot be decoded and is not served", record.key)
            return None

    def _cache_event(self, change: StoreEvent) -> CacheEvent | None:
        path = change.record.key.removeprefix(self.prefix)
        previous = self._entries.get(path)
        if change.deleted:
            return self._gone(previous, change.record.revision) if previous else None
        entry = self._entry(change.record)
        if entry is None:
            return self._gone(previous, change.record.revision) if previous else None
        return CacheEvent(entry, previous)

    @staticmethod
    def _gone(last: CacheEntry, revision: int) -> CacheEvent:
        return CacheEvent(last.at(revision), last, deleted=True)

    async def _list(self) -> None:
        page = await self._store.list(self.prefix)
        entries: dict[str, CacheEntry] = {}
        budget = TimeBudget()
        for record in page.records:
            await budget.checkpoint()
            if (entry := self._entry(record)) is not None:
                entries[entry.path] = entry
        self._take(entries, page.revision)

    def _take(self, entries: dict[str, CacheEntry], revision: int) -> None:
        """
        Begin anew with a list.

        What happened since the last change we know of cannot be told any more: not which objects came
        and went meanwhile, nor when. So there is no history before this list, and every watch ends as
        one that starts too early does: its client lists again (410 Gone).
        """
        self._entries = entries
        self._paths = sorted(self._entries)
        self._listed = [self._entries[path] for path in self._paths]
        self._type_metas = {entry.type_meta for entry in self._listed}
        self._index = SelectorIndex(self._listed)
        self._history.clear()
        self._weight = 0
        self.floor = revision
        for watcher in self._watchers.all():
            watcher.expire()
        self._publish((), revision)
        self.ready.set()

    def _publish(self, cache_events: Iterable[CacheEvent], revision: int) -> None:
        for cache_event in cache_events:
            self._store_entry(cache_event)
            self._history.append(cache_event)
            self._weight += cache_event.weight
            for chosen, watchers in self._watchers.candidates(cache_event.entry, cache_event.previous):
                if (event := chosen.event(cache_event)) is not None:
                    self.told += len(watchers)
                    for watcher in watchers:
                        watcher.offer(event)
            cache_event.drop_encoded()
        self._fanout.start()
        self._trim()
        self.revision = revision
        still = []
        for wanted, future in self._waiting:
            if wanted > revision:
                still.append((wanted, future))
            elif not future.done():
                future.set_result(None)
        self._waiting = still

    def _store_entry(self, cache_event: CacheEvent) -> None:
        entry = cache_event.entry
        path = cache_event.entry.path
        place = bisect_left(self._paths, path)
        replaced = slice(place, place + (path in self._entries))
        if cache_event.deleted:
            self._index.splice(replaced, ())
            del self._entries[path], self._paths[place], self._listed[place]
            return
        self._index.splice(replaced, (entry,))
        self._paths[replaced] = (path,)
        self._listed[replaced] = (entry,)
        self._entries[path] = entry
        self._type_metas.add(entry.type_meta)

    def _trim(self) -> None:
        while len(self._history) > self._window or (
            self._weight > self._window_bytes and len(self._history) > 1
        ):
            gone = self._history.popleft()
            self._weight -= gone.weight
            self.floor = gone.revision
