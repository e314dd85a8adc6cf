"""Reserves a little disk space, so that the server and podman still start when the disk is completely full.

SQLite must create the index of its write-ahead log even to read the server's store.

Podman writes to the disk before it deletes anything. It tests overlay mounts at its first start after a boot.
Podman 4.3 creates a temporary file to list or inspect an image, and podman 5.4 creates a directory to unmount
a container. The blocks that ext4 reserves for root do not help, because containers often run as root.
"""

import errno
import logging
import os
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

log = logging.getLogger(__name__)

PORTIONS = 32
"""The reserve is released in portions, because a container keeps using up free space until it is evicted."""
PORTION_BYTES = 512 << 10
PORTION_INODES = 16


class DiskReserve:
    """Holds blocks in one file, whose content does not matter, and inodes in symbolic links.

    `fill` and `make_room` block. They ignore errors, because only a full disk needs the reserve.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._blocks = folder / "blocks"

    @property
    def portions(self) -> int:
        """The number of portions that have not been released. This call is fast."""
        try:
            return self._blocks.stat().st_size // PORTION_BYTES
        except OSError:
            return 0

    def fill(self) -> None:
        """Allocate the missing portions, unless the disk is nearly full."""
        with suppress(OSError):
            disk = os.statvfs(self._folder.parent)
            if not (_has_blocks(disk, 2 * PORTIONS) and _has_inodes(disk, 2 * PORTIONS)):
                return
            self._folder.mkdir(exist_ok=True)
            for link in self._links(range(PORTIONS)):
                with suppress(FileExistsError):
                    link.symlink_to("unused")
            with self._blocks.open("ab") as file:
                os.posix_fallocate(file.fileno(), 0, PORTIONS * PORTION_BYTES)

    def make_room(self) -> None:
        """Release one portion if the disk is full."""
        with suppress(OSError):
            if self._is_full() and (portions := self.portions):
                log.info("the disk is full, releasing reserved space in %s", self._folder)
                os.truncate(self._blocks, (portions - 1) * PORTION_BYTES)
                for link in self._links([portions - 1]):
                    link.unlink(missing_ok=True)

    def _links(self, portions: Iterable[int]) -> list[Path]:
        return [self._folder / f"{portion}-{each}" for portion in portions for each in range(PORTION_INODES)]

    def _is_full(self) -> bool:
        disk = os.statvfs(self._folder)
        if not _has_inodes(disk, 1):
            return True
        if _has_blocks(disk, 1):
            return False
        # statvfs(3) does not report how many of the remaining blocks root may use.
        try:
            with tempfile.TemporaryFile(dir=self._folder) as file:
                os.posix_fallocate(file.fileno(), 0, PORTION_BYTES // 2)
        except OSError as error:
            return error.errno == errno.ENOSPC
        return False


def _has_blocks(disk: os.statvfs_result, portions: int) -> bool:
    return disk.f_bavail * disk.f_frsize >= portions * PORTION_BYTES


def _has_inodes(disk: os.statvfs_result, portions: int) -> bool:
    # A file system without a fixed number of inodes, such as btrfs, reports a total of zero.
    return not disk.f_files or disk.f_favail >= portions * PORTION_INODES
