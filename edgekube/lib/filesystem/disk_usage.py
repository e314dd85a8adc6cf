"""What a tree of files takes of its disk."""

import contextlib
import stat
from dataclasses import dataclass
from pathlib import Path

from edgekube.lib.filesystem.beneath import walk_beneath

BLOCK = 512
"""Bytes of a block as stat(2) counts them."""


@dataclass(frozen=True, slots=True)
class DiskUsage:
    """Bytes on disk and inodes."""

    size: int = 0
    inodes: int = 0


def disk_usage(folder: Path) -> DiskUsage:
    """Return what a tree takes on its file system, as du(1) counts; what vanishes meanwhile is not counted."""
    size = inodes = 0
    linked: set[int] = set()
    with contextlib.suppress(OSError):
        for found in walk_beneath(folder):
            about = found.about
            if about.st_nlink > 1 and not stat.S_ISDIR(about.st_mode):
                if about.st_ino in linked:
                    continue
                linked.add(about.st_ino)
            size = size + about.st_blocks * BLOCK
            inodes = inodes + 1
    return DiskUsage(size, inodes)
