"""A work queue of keys to reconcile, like client-go's util/workqueue.

Three guarantees make controllers safe without locks:

- A key is queued at most once, no matter how often it is added.
- A key is never processed by two workers at the same time.
- A key that is added while it is being processed is processed once more afterward.

Unlike in client-go, the namespaces take turns. The next key belongs to the namespace that occupies the fewest
workers, so a namespace with many slow keys does not delay the others by its whole backlog.

All methods except `get` are synchronous, so no other task can observe a partial update.
"""

import asyncio
import math
from collections import Counter, deque
from collections.abc import Callable, Hashable
from time import monotonic
from typing import Generic, TypeVar

from edgekube.client.control.queue_metrics import QueueMetrics

K = TypeVar("K", bound=Hashable)


def namespace_of_key(key: Hashable) -> str:
    """Return the `namespace` attribute of a key, or "" if the key has none."""
    return getattr(key, "namespace", "")


class WorkQueue(Generic[K]):
    """A controller's work queue, which holds each object key at most once.

    Call the `done` method for every key that the `get` method returns.

    Args:
        namespace_of: Returns the namespace for which a key causes work, or "" for the cluster's own work.
        shared_workers: While this many keys are being processed, `get` returns only the keys of namespaces
            that occupy no worker.
    """

    def __init__(
        self, *, namespace_of: Callable[[K], str] = namespace_of_key, shared_workers: float = math.inf
    ) -> None:
        self._namespace_of = namespace_of
        self._shared_workers = shared_workers
        self._ready: dict[str, deque[K]] = {}
        """The keys that are ready to be processed, by namespace. The namespace served last is at the end."""
        self._ready_count = 0
        self._dirty: set[K] = set()
        self._working: dict[K, str] = {}
        """The namespace of each key that is being processed."""
        self._occupied: Counter[str] = Counter()
        """The number of workers by namespace. It has no zero counts."""
        self._idle_workers: deque[asyncio.Future[None]] = deque()
        self._timers: dict[K, tuple[float, asyncio.Handle]] = {}
        """The due time and timer of each delayed key. uvloop's timers for tiny delays have no `when`."""
        self.metrics = QueueMetrics()

    def __len__(self) -> int:
        return self._ready_count

    def add(self, key: K) -> None:
        """Add a key to the work queue unless it is already queued."""
        self._cancel_timer(key)
        if key in self._dirty:
            return
        self._dirty.add(key)
        self.metrics.added(key, monotonic())
        if key not in self._working:
            self._make_ready(key)
            self._wake_one_worker()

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
        while (namespace := self._next_namespace()) is None:
            await self._wait_for_work()
        keys = self._ready.pop(namespace)
        key = keys.popleft()
        if keys:
            self._ready[namespace] = keys
        self._ready_count -= 1
        self._dirty.discard(key)
        self._working[key] = namespace
        self._occupied[namespace] += 1
        self.metrics.began(key, monotonic())
        return key

    def done(self, key: K) -> None:
        """Mark a work queue key as processed.

        If the key was added again while it was being processed, it returns to the queue.
        """
        namespace = self._working.pop(key)
        self._occupied[namespace] -= 1
        if not self._occupied[namespace]:
            del self._occupied[namespace]
        self.metrics.ended(key, monotonic())
        if key in self._dirty:
            self._make_ready(key)
        self._wake_one_worker()

    def _make_ready(self, key: K) -> None:
        self._ready.setdefault(self._namespace_of(key), deque()).append(key)
        self._ready_count += 1

    def _next_namespace(self) -> str | None:
        """Return the namespace whose turn it is, or None if no key may be processed now."""
        for namespace in self._ready:
            if namespace not in self._occupied:
                return namespace
        if len(self._working) >= self._shared_workers:
            return None
        return min(self._ready, key=self._occupied.__getitem__, default=None)

    async def _wait_for_work(self) -> None:
        wakeup: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._idle_workers.append(wakeup)
        try:
            await wakeup
        except asyncio.CancelledError:
            if wakeup in self._idle_workers:
                self._idle_workers.remove(wakeup)
            self._wake_one_worker()  # This worker may have been woken for a key.
            raise

    def _wake_one_worker(self) -> None:
        while self._idle_workers and self._next_namespace() is not None:
            wakeup = self._idle_workers.popleft()
            if not wakeup.cancelled():
                wakeup.set_result(None)
                return

    def _cancel_timer(self, key: K) -> None:
        if key in self._timers:
            _, timer = self._timers.pop(key)
            timer.cancel()
