"""Keeps a copy or a restore from filling a disk, and from delaying the other users of that disk."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Coroutine
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn, TypeVar

from edgekube.agent.kubelet.local_volumes.standby.protocol import CopyError
from edgekube.lib.aio import race
from edgekube.lib.filesystem.files import sync_file_system

T = TypeVar("T")

RESERVED_PERCENT = 10
"""The share of a disk's space and inodes that copies leave free. By default, pods are evicted at 5%."""
EVICTION_MARGIN_PERCENT = 5
"""The share of a disk that stays free above an eviction threshold that the owner has raised."""
SPACE_CHECK_SECONDS = 0.2
SYNC_SECONDS = 1.0
MAX_UNSYNCED_BYTES = 8 << 20
"""An SD card writes this in about a second, which is how long another program's fsync may have to wait."""


class DiskFull(CopyError):
    """A copy would use the reserved part of a disk."""


@dataclass(frozen=True, slots=True)
class DiskReserve:
    """The part of a directory's disk that copies, moves, conversions, restores and imports leave free."""

    directory: Path
    eviction_bytes: Callable[[int], int]
    """Returns the eviction threshold of the disk with a given size, or 0 if it has none."""

    def refusal(self, more_bytes: int = 0) -> str:
        """Return why the disk has no room for more data, or "" if it has. This method blocks."""
        info = os.statvfs(self.directory)
        disk_bytes = info.f_blocks * info.f_frsize
        reserved_bytes = max(
            disk_bytes * RESERVED_PERCENT // 100,
            self.eviction_bytes(disk_bytes) + disk_bytes * EVICTION_MARGIN_PERCENT // 100,
        )
        has_inodes = info.f_favail >= info.f_files * RESERVED_PERCENT // 100
        if has_inodes and info.f_bavail * info.f_frsize - reserved_bytes >= more_bytes:
            return ""
        amount = f"{more_bytes / 1e6:.0f} MB" if more_bytes >= 10**6 else "the new data"
        share = f"{reserved_bytes / 1e6:.0f} MB" if has_inodes else f"{RESERVED_PERCENT}% of its inodes"
        return (
            f"the disk is too full. It needs room for {amount} in {self.directory}, and {share} must stay "
            "free. Free some space on that node"
        )

    async def require(self, more_bytes: int = 0) -> None:
        """Raise DiskFull unless the disk has room for more data."""
        if refusal := await asyncio.to_thread(self.refusal, more_bytes):
            raise DiskFull(refusal)

    async def keep_during(self, write: Callable[[], Coroutine[Any, Any, T]], *, expected_bytes: int) -> T:
        """Return the result of `write`. Raise DiskFull as soon as the disk lacks its reserve.

        `expected_bytes` avoids writing a copy that cannot fit. It is untrusted, so the disk is also watched.
        """

        async def watch() -> NoReturn:
            while True:
                await asyncio.sleep(SPACE_CHECK_SECONDS)
                await self.require()

        await self.require(max(expected_bytes, 0))
        result = await race(write(), watch())
        await self.require()
        return result


async def while_syncing(directory: Path, write: Callable[[], Awaitable[T]]) -> T:
    """Return the result of `write`. Data in a disk image takes its space only when it is synced."""

    async def run() -> T:
        return await write()

    async def keep_syncing() -> NoReturn:
        while True:
            await asyncio.sleep(SYNC_SECONDS)
            await asyncio.to_thread(sync_file_system, directory)

    return await race(run(), keep_syncing())


class WritePacer:
    """Syncs a directory's file system at intervals, so that no long queue of writes builds up."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._unsynced_bytes = 0

    async def count(self, size_bytes: int) -> bool:
        """Count data that is being written, and return whether it was necessary to wait for the disk."""
        self._unsynced_bytes += size_bytes
        if self._unsynced_bytes < MAX_UNSYNCED_BYTES:
            return False
        self._unsynced_bytes = 0
        await asyncio.to_thread(sync_file_system, self._directory)
        return True
