"""Whose image is pulled next: one at a time, as small boards need it, but no namespace's registry holds up the others."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from weakref import WeakValueDictionary

PATIENCE = 60.0
"""Seconds that a pull waits for each one of other namespaces, from that one's start, before it runs beside it."""


class PullTurns:
    """Pulls of one namespace, and of one repository, never overlap."""

    def __init__(self) -> None:
        self._node = asyncio.Lock()
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """By namespace and by repository, whose name has a slash."""

    @contextlib.asynccontextmanager
    async def turn(self, namespace: str, repository: str) -> AsyncIterator[None]:
        """Wait for a pull's turn."""
        async with self._lock(namespace), self._lock(repository):
            await self._node.acquire()
            with contextlib.ExitStack() as held:
                held.callback(self._node.release)
                held.callback(asyncio.get_running_loop().call_later(PATIENCE, held.close).cancel)
                yield

    def _lock(self, name: str) -> asyncio.Lock:
        return self._locks.setdefault(name, asyncio.Lock())
