"""Keeps a volume's copies on a standby's disk, so that a power cut always leaves the newest one intact.

The names of the directories are the only state. A complete copy is `complete-NUMBER-epoch-EPOCH`, and is
never written. A new copy is made by renaming the older one to `partial`, updating it, syncing it and renaming
it again. Nothing is assumed about the contents of a `partial` that an earlier attempt has left.
"""

import os
import re
from collections.abc import Iterable
from dataclasses import dataclass
from pathlib import Path

from edgekube.agent.kubelet.local_volumes.standby.protocol import CopyError
from edgekube.lib.filesystem.beneath import remove_tree
from edgekube.lib.filesystem.changes import entries
from edgekube.lib.filesystem.files import sync_file_system, sync_folder

RESERVED_PERCENT = 10
"""The share of a disk's space and inodes that copies leave free. By default, pods are evicted at 5%."""
_NAME = re.compile(r"complete-(\d+)-epoch-(\d+)")


class DiskFull(CopyError):
    """A copy would use the reserved part of the standby's disk."""


@dataclass(frozen=True, slots=True, order=True)
class Copy:
    """A complete copy. The newest has the highest number."""

    number: int
    epoch: int
    path: Path


class CopyStore:
    """The copies in a volume's private directory. All methods block, and can raise OSError."""

    def __init__(self, private_dir: Path) -> None:
        self._folder = private_dir / "copies"
        self.partial = self._folder / "partial"

    def copies(self) -> list[Copy]:
        """Return the complete copies, with the newest last."""
        try:
            names = [_NAME.fullmatch(path.name) for path in self._folder.iterdir()]
        except FileNotFoundError:
            return []
        return sorted(Copy(int(name[1]), int(name[2]), self._folder / name[0]) for name in names if name)

    def newest_id(self, epoch: int) -> str:
        """Return the ID of the newest copy of an epoch, or "". Raise CopyError if a later epoch has one."""
        copies = self.copies()
        if copies and copies[-1].epoch > epoch:
            raise CopyError(
                f"the standby has newer data (epoch {copies[-1].epoch}) than the primary (epoch {epoch}). "
                f"Run `edgekube volume use-standby` to use it, or delete {self._folder} on the standby"
            )
        return _id_of(copies[-1].path) if copies and copies[-1].epoch == epoch else ""

    def begin(self) -> str:
        """Provide the directory `partial`, and return the ID of its contents, or "" if they are unknown."""
        self._folder.mkdir(mode=0o700, exist_ok=True)
        older = self.copies()[:-1]
        if self.partial.exists() or not older:
            self.partial.mkdir(exist_ok=True)
            return ""
        contents = _id_of(older[0].path)
        older[0].path.rename(self.partial)
        sync_folder(self._folder)
        return contents

    def commit(self, epoch: int) -> str:
        """Make `partial` the newest copy, and return its ID."""
        path = self.partial.rename(self.next_copy(epoch))
        sync_folder(self._folder)
        return _id_of(path)

    def next_copy(self, epoch: int) -> Path:
        """Sync the disk, and return the name that makes a directory the newest copy."""
        self._folder.mkdir(mode=0o700, exist_ok=True)
        number = max((copy.number for copy in self.copies()), default=0) + 1
        sync_file_system(self._folder)
        return self._folder / f"complete-{number}-epoch-{epoch}"

    def discard_partial(self) -> None:
        """Free the space of an incomplete copy."""
        if self.partial.exists():
            remove_tree(self.partial)

    def keep_only_newest(self) -> Path:
        """Delete all but the newest copy, and return its directory. Raise CopyError if there is none."""
        copies = self.copies()
        if not copies:
            raise CopyError(f"this node has no complete standby copy in {self._folder}")
        self.discard(copies[:-1])
        return copies[-1].path

    def discard(self, copies: Iterable[Copy]) -> None:
        """Delete complete copies and the incomplete one. A power cut leaves no partly deleted copy."""
        self.discard_partial()
        for copy in copies:
            copy.path.rename(self.partial)
            sync_folder(self._folder)
            self.discard_partial()

    def require_space(self, more_bytes: int = 0) -> None:
        """Raise DiskFull unless the disk has room for more data, in addition to its reserve."""
        disk = os.statvfs(self._folder)
        spare_bytes = (disk.f_bavail - disk.f_blocks * RESERVED_PERCENT // 100) * disk.f_frsize
        if spare_bytes < more_bytes or disk.f_favail < disk.f_files * RESERVED_PERCENT // 100:
            raise DiskFull(
                f"the standby's disk is too full. It needs room for two copies in {self._folder}, and "
                f"{RESERVED_PERCENT}% of its space and inodes must stay free. Free some space on that node"
            )


def _id_of(directory: Path) -> str:
    """Return an ID that changes if anything modifies or deletes a file of a copy."""
    return f"{sum(entry.stamp for entry in entries(directory)):x}"
