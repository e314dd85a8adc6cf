"""Lets the work on a volume give up its disk space before the node evicts a pod for that space.

A conversion or a restore stops as soon as the disk is short of space. Copies and backups are stopped by
`disk_images.release`, which tries cheaper steps first. The eviction manager waits for both.
"""

import asyncio
import contextlib
import math
import os
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn, TypeVar

from edgekube.agent.kubelet.local_volumes.standby.space import DiskFull, DiskReserve
from edgekube.lib.aio import Signal, race, wait_for_event

T = TypeVar("T")

MIN_FREE_PERCENT = 5
MIN_FREE_BYTES = 1 << 30
"""The smaller of these two limits also applies to a disk without an eviction threshold."""
POLL_SECONDS = 10.0
TIGHT_POLL_SECONDS = 2.0
CLEANUP_SECONDS = 20.0
"""The time in which a stopped conversion or restore deletes its files."""


@dataclass(frozen=True, slots=True, kw_only=True)
class FreeSpace:
    """The free space of a disk, and the limit below which volumes give up what they can."""

    free_bytes: int
    limit_bytes: int

    @property
    def is_short(self) -> bool:
        """Whether the disk is below the limit."""
        return self.free_bytes < self.limit_bytes

    @property
    def is_tight(self) -> bool:
        """Whether the disk is near the limit, or below it."""
        return self.free_bytes < 2 * self.limit_bytes


class SpaceGuard:
    """Tracks the work that holds space on the disk of one volume.

    Args:
        eviction_bytes: Returns the eviction threshold of the disk with a given size, or 0 if it has none.
    """

    def __init__(self, directory: Path, node: str, *, eviction_bytes: Callable[[int], int]) -> None:
        self.reserve = DiskReserve(directory, eviction_bytes)
        self.early_copies = 0
        """Increases when the next copy must not wait for its interval."""
        self.paused_until: dict[str, float] = {}
        """The time on the event loop's clock at which a standby may get a full copy, by snapshot prefix."""
        self.abandoned_backup = ""
        """The backup request whose snapshot was deleted."""
        self._node = node
        self._disk_bytes = 0
        self._watchers = 0
        self._cleanup_until = -math.inf
        self._running: list[str] = []
        self._stopped: tuple[str, ...] = ()
        self._changed = Signal()
        self._requested = asyncio.Event()

    def request_release(self) -> bool:
        """Have the disk measured now. Return whether the volume may still prevent an eviction."""
        if self._disk_bytes and not self.reserve.eviction_bytes(self._disk_bytes):
            return False
        self._requested.set()
        return self._watchers > 0 or asyncio.get_running_loop().time() < self._cleanup_until

    @contextlib.contextmanager
    def delaying_eviction(self) -> Iterator[None]:
        """Declare that the caller watches the disk, and will free space if that is short."""
        self._watchers += 1
        try:
            yield
        finally:
            self._watchers -= 1

    async def measure(self) -> FreeSpace:
        """Return the disk's free space. A failed disk has no limit, and its users report the failure."""
        self._requested.clear()
        try:
            info = await asyncio.to_thread(os.statvfs, self.reserve.directory)
        except OSError:
            return FreeSpace(free_bytes=0, limit_bytes=0)
        self._disk_bytes = info.f_blocks * info.f_frsize
        minimum = min(self._disk_bytes * MIN_FREE_PERCENT // 100, MIN_FREE_BYTES)
        limit_bytes = max(minimum, self.reserve.eviction_bytes(self._disk_bytes))
        return FreeSpace(free_bytes=info.f_bavail * info.f_frsize, limit_bytes=limit_bytes)

    async def wait(self, last: FreeSpace) -> None:
        """Wait until the next measurement is due."""
        await wait_for_event(self._requested, TIGHT_POLL_SECONDS if last.is_tight else POLL_SECONDS)

    def error(self, consequence: str = "it has given up the space that this operation needs") -> DiskFull:
        """Return the error for work that has lost its space."""
        return DiskFull(f"the disk of {self._node} became too full, so {consequence}. Free some space there")

    async def unless_short(self, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return the result of `work`. Raise DiskFull if space is short. The caller must then clean up."""

        async def watch() -> NoReturn:
            while not (space := await self.measure()).is_short:
                await self.wait(space)
            raise self.error()

        # A retry on a disk that is still full holds no space, so it must not delay evictions.
        if (await self.measure()).is_short:
            raise self.error()
        with self.delaying_eviction():
            try:
                return await race(work(), watch())
            finally:
                self._cleanup_until = asyncio.get_running_loop().time() + CLEANUP_SECONDS

    async def unless_stopped(self, prefix: str, work: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Return the result of `work`, which uses the snapshots with a prefix. Raise DiskFull if stopped."""

        async def watch() -> NoReturn:
            await self._changed.until(lambda: prefix.startswith(self._stopped))
            raise self.error()

        await self._changed.until(lambda: not prefix.startswith(self._stopped))
        self._running.append(prefix)
        try:
            return await race(work(), watch())
        finally:
            self._running.remove(prefix)
            self._changed.notify()

    @contextlib.asynccontextmanager
    async def stopped(self, prefix: str) -> AsyncIterator[None]:
        """Stop the work that uses the snapshots with a prefix, and make new work wait for this block."""
        self._stopped = (prefix,)
        self._changed.notify()
        try:
            await self._changed.until(lambda: not any(each.startswith(prefix) for each in self._running))
            yield
        finally:
            self._stopped = ()
            self._changed.notify()
