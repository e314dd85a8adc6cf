"""An index of watchers by exact field values, so that a thousand watchers of one node each cost little."""

from collections.abc import Iterable, Iterator, Sequence

from edgekube.apiserver.cache.entry import CacheEntry
from edgekube.apiserver.cache.watcher import Watcher, WatchFilter

INDEXED = ("metadata.name", "spec.nodeName", "metadata.namespace")
"""Indexed fields, the most selective first."""
Bucket = tuple[str, str]
ALL: Bucket = ("", "")


Group = dict[Watcher, None]


class WatcherIndex:
    """
    Watchers in buckets: each in that of the first indexed field it selects by an exact value.

    In a bucket, watchers that select the same are one group, for which an event is decided once.
    """

    def __init__(self) -> None:
        self._buckets: dict[Bucket, dict[WatchFilter, Group]] = {}

    def add(self, watcher: Watcher) -> None:
        """Remember a watcher."""
        groups = self._buckets.setdefault(_bucket(watcher.filter), {})
        groups.setdefault(watcher.filter, {})[watcher] = None

    def remove(self, watcher: Watcher) -> None:
        """Forget a watcher."""
        bucket = _bucket(watcher.filter)
        chosen = watcher.filter
        groups = self._buckets.get(bucket, {})
        group = groups.get(chosen, {})
        group.pop(watcher, None)
        if not group:
            groups.pop(chosen, None)
        if not groups:
            self._buckets.pop(bucket, None)

    def all(self) -> Sequence[Watcher]:
        """Return every watcher."""
        return [w for groups in self._buckets.values() for group in groups.values() for w in group]

    def candidates(
        self, entry: CacheEntry, previous: CacheEntry | None
    ) -> Iterator[tuple[WatchFilter, Group]]:
        """Return the groups of watchers that may select the old or the new state of an object, each once."""
        yield from self._groups(ALL)
        for field in INDEXED:
            now = entry.fields.get(field, "")
            yield from self._groups((field, now))
            if previous is not None and (before := previous.fields.get(field, "")) != now:
                yield from self._groups((field, before))

    def _groups(self, bucket: Bucket) -> Iterable[tuple[WatchFilter, Group]]:
        groups = self._buckets.get(bucket)
        return groups.items() if groups else ()


def _bucket(chosen: WatchFilter) -> Bucket:
    for field in INDEXED:
        value = chosen.exact(field)
        if value is not None:
            return (field, value)
    return ALL
