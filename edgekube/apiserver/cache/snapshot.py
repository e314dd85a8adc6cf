"""Pages of lists, and the watch cache as it was at an earlier revision."""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import islice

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


def roll_back(entries: list[CacheEntry], paths: Sequence[str], past: Mapping[str, CacheEntry | None]) -> None:
    """Put former entries in place of the current ones, which are at `paths`; None: the object was not there."""
    # From the end, so that the places before stay what they are.
    for path in sorted(past, reverse=True):
        place, former = bisect_left(paths, path), past[path]
        exists = place < len(paths) and paths[place] == path
        entries[place : place + exists] = () if former is None else (former,)


def select_page(entries: Sequence[CacheEntry], chosen: WatchFilter, *, limit: int, revision: int) -> ListPage:
    """Return the entries that a filter's selectors choose, at most `limit` (0: all)."""
    everything = chosen.labels.empty and chosen.fields.empty
    limit = min(limit or len(entries), len(entries))
    found = entries if everything else list(islice(filter(chosen.matches, entries), limit + 1))
    if len(found) <= limit:
        return ListPage(found, revision)
    return ListPage(
        found[:limit], revision, found[limit - 1].path, len(found) - limit if everything else None
    )
