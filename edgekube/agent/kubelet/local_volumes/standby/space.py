"""Keeps a copy or a restore from filling a disk, and from delaying the other users of that disk."""

import asyncio
import os
from collections.abc import Awaitable, Callable, Coroutine
from pathlib import Path
from typing import Any, NoReturn, TypeVar

from edgekube.agent.kubelet.local_volumes.standby.protocol import CopyError
from edgekube.lib.aio import race
from edgekube.lib.filesystem.files import sync_file_system

T = TypeVar("T")

RESERVED_PERCENT = 10
"""The share of a disk's space and inodes that copies leave free. By default, pods are evicted at 5%."""
SPACE_CHECK_SECONDS = 0.2
SYNC_SECONDS = 1.0
MAX_UNSYNCED_BYTES = 8 << 20
"""An SD card writes this in about a second, which is how long another program's fsync may have to wait."""


class DiskFull(CopyError):
    """A copy would use the reserved part of a disk."""


def has_space(disk: Path, more_bytes: int = 0) -> bool:
    """Return whether a directory's disk has room for more data, in addition to its reserve. This blocks."""
    info = os.statvfs(disk)
    spare_bytes = (info.f_bavail - info.f_blocks * RESERVED_PERCENT // 100) * info.f_frsize
    return spare_bytes >= more_bytes and info.f_favail >= info.f_files * RESERVED_PERCENT // 100


async def require_space(disk: Path, more_bytes: int = 0) -> None:
    """Raise DiskFull unless `has_space` is true."""
    if not await asyncio.to_thread(has_space, disk, more_bytes):
        amount = f"{more_bytes / 1e6:.0f} MB" if more_bytes >= 10**6 else "the new data"
        raise DiskFull(
            f"the disk is too full. It needs room for {amount} in {disk}, and {RESERVED_PERCENT}% of its "
            "space and inodes must stay free. Free some space on that node"
        )


async def within_space(disk: Path, write: Callable[[], Coroutine[Any, Any, T]], *, expected_bytes: int) -> T:
    """Return the result of `write`. Raise DiskFull as soon as the disk lacks its reserve.

    `expected_bytes` avoids writing a copy that cannot fit. The sender may lie, so the disk is also watched.
    """

    async def watch() -> NoReturn:
        while True:
            await asyncio.sleep(SPACE_CHECK_SECONDS)
            await require_space(disk)

    await require_space(disk, max(expected_bytes, 0))
    result = await race(write(), watch())
    await require_space(disk)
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
