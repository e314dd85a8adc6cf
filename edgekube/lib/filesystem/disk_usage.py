"""Measures the disk space and inodes that a directory tree uses."""

import contextlib
import stat
from dataclasses import dataclass
from pathlib import Path

from edgekube.lib.filesystem.beneath import walk_beneath

BLOCK_BYTES = 512
"""The unit of `st_blocks` in stat(2)."""


@dataclass(frozen=True, slots=True)
class DiskUsage:
    """The disk space (in bytes) and the number of inodes that a directory tree uses."""

    size: int = 0
    inodes: int = 0


def disk_usage(folder: Path) -> DiskUsage:
    """Return the disk usage of a directory tree on its own file system, like du(1).

    Files that are deleted during the scan are not counted.
    """
    size = inodes = 0
    linked: set[int] = set()
    with contextlib.suppress(OSError):
        for found in walk_beneath(folder):
            info = found.about
            if info.st_nlink > 1 and not stat.S_ISDIR(info.st_mode):
                if info.st_ino in linked:
                    continue
                linked.add(info.st_ino)
            size = size + info.st_blocks * BLOCK_BYTES
            inodes = inodes + 1
    return DiskUsage(size, inodes)
