"""Pages of lists, and the watch cache as it was at an earlier revision."""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import islice

from edgekube.apiserver.cache.entry import CacheEntry
from edgekube.apiserver.cache.watcher import WatchFilter
from edgekube.lib.time_budget import TimeBudget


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
        place = bisect_left(paths, path)
        former = past[path]
        exists = place < len(paths) and paths[place] == path
        entries[place : place + exists] = () if former is None else (former,)


def select_page(candidates: ListPage, chosen: WatchFilter, *, limit: int) -> ListPage:
    """Return the entries that a filter's selectors choose, at most `limit` (0: all)."""
    entries = candidates.entries
    if not chosen.has_selectors:
        return _first(entries, limit, revision=candidates.revision, remaining=len(entries) - limit)
    found = islice(filter(chosen.matches, entries), min(limit, len(entries)) + 1 if limit else None)
    return _first(list(found), limit, revision=candidates.revision)


async def select_page_cooperatively(candidates: ListPage, chosen: WatchFilter, *, limit: int) -> ListPage:
    """Return the same page as `select_page`, but yield to the event loop while matching a long list."""
    if not chosen.has_selectors:
        return select_page(candidates, chosen, limit=limit)
    found: list[CacheEntry] = []
    budget = TimeBudget()
    for entry in candidates.entries:
        await budget.checkpoint()
        if chosen.matches(entry):
            found.append(entry)
            if 0 < limit < len(found):
                break
    return _first(found, limit, revision=candidates.revision)


def _first(
    found: Sequence[CacheEntry], limit: int, *, revision: int, remaining: int | None = None
) -> ListPage:
    if 0 < limit < len(found):
        return ListPage(found[:limit], revision, found[limit - 1].path, remaining)
    return ListPage(found, revision)
