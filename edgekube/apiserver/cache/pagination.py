"""Paginates lists and reconstructs the contents of the watch cache at an earlier revision."""

from bisect import bisect_left
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import islice

from edgekube.apiserver.cache.entry import CacheEntry
from edgekube.apiserver.cache.watcher import WatchFilter
from edgekube.lib.time_budget import TimeBudget


@dataclass(frozen=True, slots=True)
class ListPage:
    """One page of a list at `revision`, with the entries sorted by their `namespace/name` path.

    The next page starts after the path in `next`. On the last page, `next` is "".
    """

    entries: Sequence[CacheEntry]
    revision: int
    next: str = ""
    remaining: int | None = None
    """The remainingItemCount of the list. None if it is unknown because the request has selectors."""


def roll_back(entries: list[CacheEntry], paths: Sequence[str], past: Mapping[str, CacheEntry | None]) -> None:
    """Restore a list of cache entries to its state at an earlier revision, in place.

    Args:
        entries: The current entries, sorted by their `namespace/name` path.
        paths: The path of each current entry.
        past: Maps the path of each changed object to its earlier entry, or to None if the object did not
            exist then.
    """
    # Work backward, so that the indexes of the earlier entries stay valid.
    for path in sorted(past, reverse=True):
        index = bisect_left(paths, path)
        previous = past[path]
        exists = index < len(paths) and paths[index] == path
        entries[index : index + exists] = () if previous is None else (previous,)


def select_page(candidates: ListPage, watch_filter: WatchFilter, *, limit: int) -> ListPage:
    """Return one page of the cached objects in `candidates` that match a request's selectors.

    Args:
        limit: The maximum number of objects, or 0 for no limit.
    """
    entries = candidates.entries
    if not watch_filter.has_selectors:
        return _first_page(entries, limit, revision=candidates.revision, remaining=len(entries) - limit)
    matches = islice(filter(watch_filter.matches, entries), min(limit, len(entries)) + 1 if limit else None)
    return _first_page(list(matches), limit, revision=candidates.revision)


async def select_page_cooperatively(
    candidates: ListPage, watch_filter: WatchFilter, *, limit: int
) -> ListPage:
    """Return one page of the cached objects that match a request's selectors.

    Unlike the function `select_page`, this one yields to the event loop while it filters a long list.

    Args:
        candidates: The cached objects that may match, before the selectors are applied.
        limit: The maximum number of objects, or 0 for no limit.
    """
    if not watch_filter.has_selectors:
        return select_page(candidates, watch_filter, limit=limit)
    matches: list[CacheEntry] = []
    budget = TimeBudget()
    for entry in candidates.entries:
        await budget.checkpoint()
        if watch_filter.matches(entry):
            matches.append(entry)
            if 0 < limit < len(matches):
                break
    return _first_page(matches, limit, revision=candidates.revision)


def _first_page(
    matches: Sequence[CacheEntry], limit: int, *, revision: int, remaining: int | None = None
) -> ListPage:
    if 0 < limit < len(matches):
        return ListPage(matches[:limit], revision, matches[limit - 1].path, remaining)
    return ListPage(matches, revision)
