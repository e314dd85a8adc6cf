"""Snapshots of the watch cache at a revision, and pages of lists."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from edgekube.apiserver.cache.entry import CacheEntry
from edgekube.apiserver.cache.watcher import WatchFilter


@dataclass(frozen=True, slots=True)
class ListPage:
    """Entries in the order of their paths, as of `revision`; `next` is the last path, "" at the end."""

    entries: Sequence[CacheEntry]
    revision: int
    next: str = ""
    remaining: int | None = None
    """How many more there are; None when selectors make that unknown (API concepts, remainingItemCount)."""


class CacheSnapshot:
    """Objects by path at an earlier revision: the current ones, but for those that changed since."""

    def __init__(self, now: Mapping[str, CacheEntry], past: Mapping[str, CacheEntry | None]) -> None:
        self._now, self._past = now, past

    def get(self, path: str) -> CacheEntry | None:
        """Return the object's entry at that revision."""
        return self._past[path] if path in self._past else self._now.get(path)

    def count(self, paths: Sequence[str]) -> int:
        """Return how many of some objects, present or changed, existed at that revision."""
        return len(paths) - len(
            {path for path, entry in self._past.items() if entry is None}.intersection(paths)
        )


def select_page(
    forms: CacheSnapshot, paths: Sequence[str], chosen: WatchFilter, *, limit: int, revision: int
) -> ListPage:
    """Return the objects at `paths` that a filter selects, at most `limit` (0: all)."""
    everything = chosen.labels.empty and chosen.fields.empty
    found: list[CacheEntry] = []
    for index, path in enumerate(paths):
        entry = forms.get(path)
        if entry is None or not (everything or chosen.matches(entry)):
            continue
        if limit and len(found) == limit:
            remaining = forms.count(paths[index:]) if everything else None
            return ListPage(found, revision, found[-1].path, remaining)
        found.append(entry)
    return ListPage(found, revision)
