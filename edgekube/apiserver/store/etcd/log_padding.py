"""Limits the memory of etcd's Raft log, which etcd itself limits only by the number of entries.

Every member keeps the newest LOG_ENTRIES writes in memory, whatever their size (etcd issues 12548 and 17098).
That includes writes that failed with a conflict, and neither compaction nor time frees them. Only newer
entries do. A server therefore limits the average size of its entries. Before a write that would exceed the
average, it adds *padding*, which consists of tiny entries that change nothing.

A write that is no larger than the average never waits. Occasional large writes use a reserve instead of
padding, so an ordinary cluster sends none. The servers need no coordination, because the average of the whole
log cannot exceed that of every server.
"""

import asyncio

from edgekube.apiserver.store.etcd import messages
from edgekube.apiserver.store.etcd.client import EtcdClient
from edgekube.lib.formats.protobuf import Message
from edgekube.lib.tasks import gather

SNAPSHOT_ENTRIES = 1000
"""etcd's --snapshot-count, which is the number of entries after which it shortens its log."""
LOG_ENTRIES = SNAPSHOT_ENTRIES + 5000
"""etcd keeps another 5,000 entries for slow members. Versions 3.4 and 3.5.16 have no flag for that."""
MEMORY_DIVISOR = 16
MAX_BUDGET_BYTES = 128 << 20
RESERVE_DIVISOR = 8
BATCH_ENTRIES = 16
"""The number of entries that are sent at once. They share disk syncs, but they delay other calls."""


def plan_budget(memory_bytes: int) -> int:
    """Return how many bytes of recent writes etcd may keep, on a server with this much memory."""
    return min(memory_bytes // MEMORY_DIVISOR, MAX_BUDGET_BYTES)


class LogPadding:
    """Keeps etcd's log below `budget_bytes`, plus at most a quarter of that for each server's reserve.

    Args:
        missing_key: An etcd key that never exists. Deleting it adds an entry, but uses no revision.
    """

    def __init__(self, client: EtcdClient, missing_key: bytes, *, budget_bytes: int) -> None:
        self._client = client
        self._request = messages.DeleteRangeRequest(missing_key)
        self._average_bytes = budget_bytes // LOG_ENTRIES
        self._max_reserve_bytes = self._reserve_bytes = budget_bytes // RESERVE_DIVISOR
        self._revision = 0
        self._sending = asyncio.Lock()

    async def make_room(self, size_bytes: int, *, revision: int) -> None:
        """Send the padding that a write needs, if any. Raise StoreUnavailable if that fails.

        Args:
            revision: The store's current revision. The writes of all servers refill the reserve, because they
                push old entries out of the log.
        """
        refill = max(revision - self._revision, 0) * self._max_reserve_bytes // LOG_ENTRIES
        self._revision = revision
        self._reserve_bytes = min(self._reserve_bytes + refill, self._max_reserve_bytes)
        excess = size_bytes - self._average_bytes
        if excess <= self._reserve_bytes:
            self._reserve_bytes -= excess
            return
        for remaining in range(size_bytes // self._average_bytes, 0, -BATCH_ENTRIES):
            # The lock is released after each batch, so that a write does not wait for larger ones to finish.
            async with self._sending:
                await gather(*(self._add_entry() for _ in range(min(remaining, BATCH_ENTRIES))))

    async def _add_entry(self) -> None:
        await self._client.call_once("KV/DeleteRange", self._request, reply=Message)
