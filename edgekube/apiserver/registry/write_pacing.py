"""Limits how far the writes of one namespace can get ahead of the slowest server.

Every server must receive and decode every write before it can answer the next request. etcd does not wait for
its watchers, so a fast server could otherwise write more than a slow one can ever process.

After each *window* of writes, a namespace therefore waits until the other servers have caught up. Other
namespaces do not wait with it.
"""

import asyncio
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from weakref import WeakValueDictionary

from edgekube.api.errors import TooManyRequests
from edgekube.lib.aio import Signal
from edgekube.lib.tasks import time_limit

WINDOW_BYTES = 2 << 20
WRITE_OVERHEAD_BYTES = 8 << 10
"""The amount that is added to the size of each write, so that a window has at most 256 writes."""
WAIT_SECONDS = 30.0
MAX_NAMESPACES = 1024
"""The number of namespaces beyond which all windows start again, so that deleted namespaces are forgotten."""
UNPACED = frozenset({"", "kube-system", "kube-node-lease"})
"""Cluster-scoped objects and the control plane's own state never wait for another server."""


class WritePacing:
    """Delays the writes of a namespace that has filled its window.

    Args:
        wait_for_servers: Waits for a limited time until the other servers have received all finished writes.
    """

    def __init__(self, wait_for_servers: Callable[[], Awaitable[None]]) -> None:
        self._wait_for_servers = wait_for_servers
        self._window_bytes: Counter[str] = Counter()
        self._running: Counter[str] = Counter()
        self._finished = Signal()
        self._queues: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @asynccontextmanager
    async def writing(self, namespace: str, size_bytes: int) -> AsyncIterator[None]:
        """Wait until the namespace may write. The `with` block must perform the write.

        Raises:
            TooManyRequests: The earlier writes of the namespace take too long.
        """
        if namespace not in UNPACED:
            try:
                async with time_limit(WAIT_SECONDS):
                    await self._add_to_window(namespace, size_bytes)
            except TimeoutError as error:
                raise TooManyRequests(
                    "another server is still receiving earlier writes of this namespace. Retry later",
                    retry_after=1,
                ) from error
        self._running[namespace] += 1
        try:
            yield
        finally:
            self._running[namespace] -= 1
            if not self._running[namespace]:
                del self._running[namespace]
                self._finished.notify()

    async def _add_to_window(self, namespace: str, size_bytes: int) -> None:
        async with self._queues.setdefault(namespace, asyncio.Lock()):
            if self._window_bytes[namespace] >= WINDOW_BYTES:
                await self._finished.until(lambda: namespace not in self._running)
                await self._wait_for_servers()
                del self._window_bytes[namespace]
            if len(self._window_bytes) > MAX_NAMESPACES:
                self._window_bytes.clear()
            self._window_bytes[namespace] += size_bytes + WRITE_OVERHEAD_BYTES
