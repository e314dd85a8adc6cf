"""Tracks a read of many pages, which returns the records of one revision even if etcd discards it.

Any server, or the operator of an external etcd, can compact etcd during a read. The read then continues at
the current revision. That is possible because each record of the original revision is in one of two places:

- If its key has not changed, the record is still in etcd.
- If its key has changed, the record is the previous value in the watch event of the first change.

Only that first change is kept, and only until the read has passed its key. The memory therefore never exceeds
the size of the original records, however fast clients write.
"""

from collections.abc import Iterable, Sequence

from edgekube.apiserver.store.base import PAGE_BYTES, Record, StoreEvent

FIRST_PAGE_KEYS = 2


class PagedRead:
    """The state of a read at `revision` of the keys that start with `prefix` and sort after `after`."""

    def __init__(self, revision: int, prefix: str, *, after: str) -> None:
        self.revision = revision
        self.prefix = prefix
        self.after = after
        """The last key that the read has passed."""
        self.page_keys = FIRST_PAGE_KEYS
        """The number of keys to request next, which adapts to the size of the previous values."""
        self.is_compacted = False
        """Whether etcd has discarded `revision`, so that pages must be read at the current revision."""
        self.skips_new_keys = False
        """Whether the next request must exclude the keys that were created after `revision`.

        A client could otherwise create keys ahead of the read forever. The filter is expensive for etcd, so
        it follows only a page without original keys. At least every second request then makes progress.
        """
        self.has_missed_changes = False
        """Whether the watch has missed a change or a previous value that the read may need."""
        self._replaced: dict[str, Record] = {}

    def observe(self, events: Iterable[StoreEvent]) -> None:
        """Keep the records that `events` replace. Pass all events after `revision`, and no others."""
        for event in events:
            record = event.record
            is_ahead = record.key > self.after and record.key.startswith(self.prefix)
            if not is_ahead or record.key in self._replaced:
                continue
            if event.previous is None:
                # etcd omits the previous value if it was compacted before the event was sent.
                if event.deleted or record.create_revision <= self.revision:
                    self.has_missed_changes = True
            elif event.previous.revision <= self.revision:
                self._replaced[record.key] = event.previous

    def advance(self, page: Sequence[Record], *, more: bool) -> list[Record]:
        """Move past the next page, and return the records that its key range had at `revision`, in order.

        Args:
            page: The records from etcd. All events up to the page's revision must have been observed.
            more: Whether etcd has more keys after this page.
        """
        records = {record.key: record for record in page if record.revision <= self.revision}
        for key in [key for key in self._replaced if not more or key <= page[-1].key]:
            records[key] = self._replaced.pop(key)
        if more:
            self.after = page[-1].key
            largest = max(len(record.value) for record in page)
            self.page_keys = min(4 * len(page), 1 + PAGE_BYTES // (1 + largest))
            self.skips_new_keys = not records
        return [records[key] for key in sorted(records)]
