"""Shares slots for long jobs between owners, such as namespaces, without interrupting any job."""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from weakref import WeakValueDictionary


class FairQueue:
    """Serves owners in round-robin order. One owner cannot occupy all slots, however long its jobs take.

    Args:
        limit: The number of jobs that may run at a time, which must exceed `per_owner`. None means no limit.
        per_owner: The number of jobs of one owner that may run at a time.
        exclusive_seconds: How long a running job delays the start of the next one. Short jobs therefore
            never overlap, which saves memory.
    """

    def __init__(self, *, limit: int | None = None, per_owner: int = 1, exclusive_seconds: float = 0) -> None:
        self._per_owner = per_owner
        self._exclusive_seconds = exclusive_seconds
        self._owners: WeakValueDictionary[str, asyncio.Semaphore] = WeakValueDictionary()
        self._slots = asyncio.Semaphore(limit) if limit else contextlib.nullcontext()
        self._exclusive = asyncio.Lock()

    @contextlib.asynccontextmanager
    async def slot(self, owner: str) -> AsyncIterator[None]:
        """Wait until a job may start. The job counts as running until the context exits."""
        # An owner's further jobs wait at its own semaphore, so they enter the shared queue behind all others.
        async with self._owners.setdefault(owner, asyncio.Semaphore(self._per_owner)), self._slots:
            with contextlib.ExitStack() as held:
                if self._exclusive_seconds:
                    await self._exclusive.acquire()
                    held.callback(self._exclusive.release)
                    timer = asyncio.get_running_loop().call_later(self._exclusive_seconds, held.close)
                    held.callback(timer.cancel)
                yield
