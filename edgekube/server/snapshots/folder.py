"""List and verify the snapshots in a server's `snapshots` directory."""

import os
import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, TypeVar

from edgekube.api.edge.backups import Backup
from edgekube.apiserver.store.base import StoreError
from edgekube.config.paths import ServerPaths
from edgekube.lib.clock import format_time
from edgekube.server.snapshots.archive import SnapshotContent, open_snapshot, read_digest

T = TypeVar("T")

PLACEMENT_SUFFIX = "-placement"
"""The end of the name of a snapshot that was taken because a volume's placement had changed."""
NAME = re.compile(r"snapshot-(\d+)-(\d{4})(\d\d)(\d\d)T(\d\d)(\d\d)(\d\d)Z")


@dataclass(frozen=True, slots=True, order=True, kw_only=True)
class SavedSnapshot:
    """A snapshot file. Snapshots are ordered by their sequence number, because the clock may be wrong."""

    number: int
    path: Path
    created: str
    """The time that the server's clock showed when it took the snapshot, in RFC 3339 format."""


def saved_snapshots(folder: Path) -> list[SavedSnapshot]:
    """Return the snapshots that the server saved in `folder`, oldest first. Other files are ignored."""
    return sorted(
        SavedSnapshot(
            number=int(match[1]), path=file, created="{}-{}-{}T{}:{}:{}Z".format(*match.groups()[1:])
        )
        for file in folder.glob("*")
        if (match := NAME.fullmatch(file.name.removesuffix(PLACEMENT_SUFFIX)))
    )


def local_backups(paths: ServerPaths) -> list[Backup]:
    """Return the snapshot from before the last upgrade, followed by the scheduled ones, oldest first."""
    times = {path: format_time(path.stat().st_mtime) for path in paths.root.glob("before-upgrade.snapshot")}
    times |= {each.path: each.created for each in saved_snapshots(paths.snapshots)}
    return [Backup(id=path.name, time=time, path=str(path)) for path, time in times.items()]


def read_verified(path: Path, key: bytes) -> SnapshotContent | None:
    """Read a snapshot from the disk and decrypt it. Return None if it is damaged or has another key.

    The content was checked before it was encrypted, and decryption fails if a single bit has changed since.
    """
    return _read_from_disk(path, lambda file: open_snapshot(file.read(), key))


def read_verified_digest(path: Path, key: bytes) -> bytes | None:
    """Verify a snapshot like `read_verified`, but return only its digest, which needs less memory."""
    return _read_from_disk(path, lambda file: read_digest(file, key))


def _read_from_disk(path: Path, read: Callable[[BinaryIO], T]) -> T | None:
    try:
        with path.open("rb") as file:
            # Drop the file from the page cache, which would hide what the SD card has really stored.
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            return read(file)
    except (OSError, StoreError):
        return None
