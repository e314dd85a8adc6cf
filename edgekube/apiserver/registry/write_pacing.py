"""Limits how far the writes of one namespace can get ahead of the slowest server.

Every server must receive and decode every write before it can answer the next request. etcd does not wait for
its watchers, so a fast server could otherwise write more than a slow one can ever process.

After each *window* of writes, a namespace therefore waits until the other servers have caught up. Other
namespaces do not wait with it.

The hub and the controllers share their workers between the namespaces. Their writes have a separate window in
each namespace, because a user could otherwise keep these workers waiting behind other writes.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import NamedTuple
from weakref import WeakValueDictionary

from edgekube.api.errors import TooManyRequests
from edgekube.lib.aio import Signal
from edgekube.lib.tasks import time_limit

WINDOW_BYTES = 2 << 20
WRITE_OVERHEAD_BYTES = 8 << 10
"""The amount that is added to the size of each write, so that a window has at most 256 writes."""
WAIT_SECONDS = 30.0
MAX_WINDOWS = 1024
"""The number of windows beyond which all of them start again, so that deleted namespaces are forgotten."""
UNPACED = frozenset({"", "kube-system", "kube-node-lease"})
"""Cluster-scoped objects and the control plane's own state never wait for another server."""


class WriteQueue(NamedTuple):
    """Identifies the writes that may have to wait for each other."""

    namespace: str
    is_trusted: bool
    """Whether the writes come from nodes, the control plane and cluster administrators."""


class WritePacing:
    """Delays the writes of a namespace that has filled its window.

    Args:
        wait_for_servers: Waits for a limited time until the other servers have received all finished writes.
            It takes the namespace that waits.
    """

    def __init__(self, wait_for_servers: Callable[[str], Awaitable[None]]) -> None:
        self._wait_for_servers = wait_for_servers
        self._window_bytes: Counter[WriteQueue] = Counter()
        self._running: Counter[WriteQueue] = Counter()
        self._finished = Signal()
        self._locks: WeakValueDictionary[WriteQueue, asyncio.Lock] = WeakValueDictionary()

    @asynccontextmanager
    async def writing(self, queue: WriteQueue, size_bytes: int) -> AsyncIterator[None]:
        """Wait until the namespace may write. The `with` block must perform the write.

        Raises:
            TooManyRequests: The earlier writes of the namespace take too long.
        """
        if queue.namespace not in UNPACED:
            try:
                async with time_limit(WAIT_SECONDS):
                    await self._add_to_window(queue, size_bytes)
            except TimeoutError as error:
                raise TooManyRequests(
                    "another server is still receiving earlier writes of this namespace. Retry later",
                    retry_after=1,
                ) from error
        self._running[queue] += 1
        try:
            yield
        finally:
            self._running[queue] -= 1
            if not self._running[queue]:
                del self._running[queue]
                self._finished.notify()

    async def _add_to_window(self, queue: WriteQueue, size_bytes: int) -> None:
        async with self._locks.setdefault(queue, asyncio.Lock()):
            if self._window_bytes[queue] >= WINDOW_BYTES:
                await self._finished.until(lambda: queue not in self._running)
                await self._wait_for_servers(queue.namespace)
                del self._window_bytes[queue]
            if len(self._window_bytes) > MAX_WINDOWS:
                self._window_bytes.clear()
            self._window_bytes[queue] += size_bytes + WRITE_OVERHEAD_BYTES
