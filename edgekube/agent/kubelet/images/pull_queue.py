"""Queue image pulls, so that a node normally pulls only one image at a time.

If a pull is slow, a pull for a pod in another namespace may start before it finishes. A slow registry in one
namespace therefore cannot block other namespaces.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from weakref import WeakValueDictionary

EXCLUSIVE_PULL_SECONDS = 60.0
"""The time that a pull runs alone before a pull from another namespace may start in parallel."""


class PullQueue:
    """Serializes image pulls. Pulls for the same namespace or repository never overlap."""

    def __init__(self) -> None:
        self._node = asyncio.Lock()
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        """One lock per namespace and per repository.

        The keys cannot collide, because repository names contain a slash.
        """

    @contextlib.asynccontextmanager
    async def slot(self, namespace: str, repository: str) -> AsyncIterator[None]:
        """Wait until an image pull may start. The pull counts as running until the context exits."""
        async with self._lock(namespace), self._lock(repository):
            await self._node.acquire()
            with contextlib.ExitStack() as held:
                held.callback(self._node.release)
                held.callback(
                    asyncio.get_running_loop().call_later(EXCLUSIVE_PULL_SECONDS, held.close).cancel
                )
                yield

    def _lock(self, name: str) -> asyncio.Lock:
        return self._locks.setdefault(name, asyncio.Lock())
