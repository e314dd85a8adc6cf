"""A work queue of keys to reconcile, like client-go's util/workqueue.

Three guarantees make controllers safe without locks:

- A key is queued at most once, no matter how often it is added.
- A key is never processed by two workers at the same time.
- A key that is added while it is being processed is processed once more afterward.

All methods except `get` are synchronous, so no other task can observe a partial update.
"""

import asyncio
from collections.abc import Hashable
from time import monotonic
from typing import Generic, TypeVar

from edgekube.client.control.queue_metrics import QueueMetrics

K = TypeVar("K", bound=Hashable)


class WorkQueue(Generic[K]):
    """A controller's work queue, which holds each object key at most once.

    Call the `done` method for every key that the `get` method returns.
    """

    def __init__(self) -> None:
        self._ready = asyncio.Queue[K]()
        """The keys that are ready to be processed. `asyncio.Queue` wakes only one worker per key."""
        self._dirty: set[K] = set()
        self._working: set[K] = set()
        self._timers: dict[K, tuple[float, asyncio.Handle]] = {}
        """The due time and timer of each delayed key. uvloop's timers for tiny delays have no `when`."""
        self.metrics = QueueMetrics()

    def __len__(self) -> int:
        return self._ready.qsize()

    def add(self, key: K) -> None:
        """Add a key to the work queue unless it is already queued."""
        self._cancel_timer(key)
        if key in self._dirty:
            return
        self._dirty.add(key)
        self.metrics.added(key, monotonic())
        if key not in self._working:
            self._ready.put_nowait(key)

    def add_after(self, key: K, delay: float) -> None:
        """Add a key after `delay` seconds. If the key is already scheduled, the earlier time wins."""
        self.metrics.retries += key not in self._dirty
        self.add_within(key, delay)

    def add_within(self, key: K, delay: float) -> None:
        """Add a key after at most `delay` seconds, so that several changes are handled together.

        Unlike `add_after`, this method does not count as a retry in the queue's metrics.
        """
        if key in self._dirty:
            return
        loop = asyncio.get_running_loop()
        due_at = loop.time() + delay
        if key in self._timers and self._timers[key][0] <= due_at:
            return
        self._cancel_timer(key)
        self._timers[key] = due_at, loop.call_later(delay, self.add, key)

    async def get(self) -> K:
        """Wait for the next key in the work queue, and mark the key as being processed."""
        key = await self._ready.get()
        self._dirty.discard(key)
        self._working.add(key)
        self.metrics.began(key, monotonic())
        return key

    def done(self, key: K) -> None:
        """Mark a work queue key as processed.

        If the key was added again while it was being processed, it returns to the queue.
        """
        self._working.discard(key)
        self.metrics.ended(key, monotonic())
        if key in self._dirty:
            self._ready.put_nowait(key)

    def _cancel_timer(self, key: K) -> None:
        if key in self._timers:
            _, timer = self._timers.pop(key)
            timer.cancel()
