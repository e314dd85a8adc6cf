"""An index for selectors: of each label or field that lists ask for, a one-byte fingerprint for each object."""

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Literal

from edgekube.api.selector_operators import ABSENT
from edgekube.apiserver.cache.entry import CacheEntry
from edgekube.apiserver.cache.watcher import WatchFilter

MAX_COLUMNS = 16
"""Labels and fields that are indexed, the last ones asked for: clients choose them, and every write pays for each."""
MAX_TERMS = 3
"""Terms of one selector that are looked up."""
MIN_ENTRIES = 64
"""Fewer entries are matched one by one."""
Column = tuple[Literal["labels", "fields"], str]


class SelectorIndex:
    """Columns of fingerprints beside `entries`, a list whose owner reports every change by `splice`."""

    def __init__(self, entries: Sequence[CacheEntry]) -> None:
        self._entries = entries
        self._columns: dict[Column, bytearray] = {}

    def splice(self, places: slice, entries: Sequence[CacheEntry]) -> None:
        """Follow the assignment of `entries` to a slice of the list."""
        for column, fingerprints in self._columns.items():
            fingerprints[places] = _fingerprints(column, entries)

    def candidates(self, chosen: WatchFilter, places: slice) -> Sequence[CacheEntry]:
        """Return, in order, all entries of a slice that a filter selects, and some that it does not."""
        if places.stop - places.start < MIN_ENTRIES:
            return self._entries[places]
        hits = [
            self._column(column)[places].translate(_marking(wanted))
            for column, wanted in islice(_terms(chosen), MAX_TERMS)
        ]
        if not hits:
            return self._entries[places]
        fewest = min(hits, key=lambda each: each.count(1))
        return [self._entries[places.start + hit.start()] for hit in re.finditer(b"\1", fewest)]

    def _column(self, column: Column) -> bytearray:
        found = self._columns.pop(column, None) or _fingerprints(column, self._entries)
        if len(self._columns) >= MAX_COLUMNS:
            del self._columns[next(iter(self._columns))]
        self._columns[column] = found
        return found


def _terms(chosen: WatchFilter) -> Iterator[tuple[Column, Iterable[int]]]:
    """Yield the fingerprints that a selected object can have."""
    for term in chosen.fields.terms:
        if term.value and not term.negated:
            yield ("fields", term.key), {_fingerprint(term.value)}
    for needed in chosen.labels.requirements:
        if needed.operator in {"=", "in"}:
            yield ("labels", needed.key), set(map(_fingerprint, needed.values))
        elif needed.operator not in ABSENT:
            yield ("labels", needed.key), range(1, 256)


def _marking(wanted: Iterable[int]) -> bytearray:
    """Return the table that translates wanted fingerprints to 1, and all others to 0."""
    table = bytearray(256)
    for fingerprint in wanted:
        table[fingerprint] = 1
    return table


def _fingerprints(column: Column, entries: Sequence[CacheEntry]) -> bytearray:
    part, key = column
    return bytearray([_fingerprint(getattr(entry, part).get(key)) for entry in entries])


def _fingerprint(value: str | None) -> int:
    return 0 if value is None else hash(value) % 255 + 1
