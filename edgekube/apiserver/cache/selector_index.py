"""An index that speeds up list requests with label or field selectors.

The index covers the labels and fields that recent selectors used. For each of them, it keeps a one-byte hash
of every object's value.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice
from typing import Literal

from edgekube.api.selector_operators import ABSENT
from edgekube.apiserver.cache.entry import CacheEntry
from edgekube.apiserver.cache.watcher import WatchFilter

MAX_COLUMNS = 16
"""The number of recently used labels and fields to index. Clients choose them, and each slows every write."""
MAX_TERMS = 3
"""The maximum number of terms of one selector that are looked up in the index."""
MIN_ENTRIES = 64
"""Below this number of entries, the index is not used."""
Column = tuple[Literal["labels", "fields"], str]


class SelectorIndex:
    """Indexes a list of cache entries by label and field values.

    For each indexed label or field, it keeps a byte array in the same order as the list `entries`. Each byte
    is a fingerprint, which is a one-byte hash of that entry's value. The owner of the list must call `splice`
    after every change to the list.
    """

    def __init__(self, entries: Sequence[CacheEntry]) -> None:
        self._entries = entries
        self._columns: dict[Column, bytearray] = {}

    def splice(self, span: slice, entries: Sequence[CacheEntry]) -> None:
        """Update the index after the slice `span` of the indexed list was replaced by `entries`."""
        for column, fingerprints in self._columns.items():
            fingerprints[span] = _fingerprints(column, entries)

    def candidates(self, watch_filter: WatchFilter, span: slice) -> Sequence[CacheEntry]:
        """Return the indexed objects that may match the label and field selectors of a request.

        Only the slice `span` of the indexed list is searched, and its order is kept. The result contains
        every match, and may also contain objects that do not match.
        """
        if span.stop - span.start < MIN_ENTRIES:
            return self._entries[span]
        hits = [
            self._column(column)[span].translate(_match_table(fingerprints))
            for column, fingerprints in islice(_terms(watch_filter), MAX_TERMS)
        ]
        if not hits:
            return self._entries[span]
        fewest = min(hits, key=lambda each: each.count(1))
        return [self._entries[span.start + hit.start()] for hit in re.finditer(b"\1", fewest)]

    def _column(self, column: Column) -> bytearray:
        fingerprints = self._columns.pop(column, None) or _fingerprints(column, self._entries)
        if len(self._columns) >= MAX_COLUMNS:
            del self._columns[next(iter(self._columns))]
        self._columns[column] = fingerprints
        return fingerprints


def _terms(watch_filter: WatchFilter) -> Iterator[tuple[Column, Iterable[int]]]:
    """Yield a pair for each selector term that the index can evaluate.

    The pair consists of the label or field that the term tests, and the fingerprints (one-byte hashes) of the
    values that can match.
    """
    for term in watch_filter.fields.terms:
        if term.value and not term.negated:
            yield ("fields", term.key), {_fingerprint(term.value)}
    for requirement in watch_filter.labels.requirements:
        if requirement.operator in {"=", "in"}:
            yield ("labels", requirement.key), set(map(_fingerprint, requirement.values))
        elif requirement.operator not in ABSENT:
            yield ("labels", requirement.key), range(1, 256)


def _match_table(fingerprints: Iterable[int]) -> bytearray:
    """Return a table for `bytes.translate` that maps the given bytes to 1 and all others to 0.

    Each given byte is a fingerprint, which is a one-byte hash of a label or field value.
    """
    table = bytearray(256)
    for fingerprint in fingerprints:
        table[fingerprint] = 1
    return table


def _fingerprints(column: Column, entries: Sequence[CacheEntry]) -> bytearray:
    part, key = column
    return bytearray([_fingerprint(getattr(entry, part).get(key)) for entry in entries])


def _fingerprint(value: str | None) -> int:
    return 0 if value is None else hash(value) % 255 + 1
