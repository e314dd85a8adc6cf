"""Indexes watchers by the exact field values that they select.

With this index, an event stays cheap even if a thousand watchers each select a different node.
"""

from collections.abc import Iterable, Iterator, Sequence

from edgekube.apiserver.cache.entry import CacheEntry
from edgekube.apiserver.cache.watcher import Watcher, WatchFilter

INDEXED = ("metadata.name", "spec.nodeName", "metadata.namespace")
"""The indexed fields, with the most selective one first."""
Bucket = tuple[str, str]
ALL: Bucket = ("", "")


Group = dict[Watcher, None]


class WatcherIndex:
    """Groups watchers so that the watchers of a changed object can be found quickly.

    Each watcher is filed under the first indexed field for which its selector requires an exact value.
    Watchers with equal filters form a group, so each filter is evaluated only once per event.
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
