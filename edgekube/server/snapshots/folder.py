"""List and verify the snapshots in a server's `snapshots` directory."""

import os
import re
from dataclasses import dataclass
from pathlib import Path

from edgekube.apiserver.store.base import StoreError
from edgekube.server.snapshots.archive import SnapshotContent, open_snapshot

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
        if (match := NAME.fullmatch(file.name))
    )


def read_verified(path: Path, key: bytes) -> SnapshotContent | None:
    """Read a snapshot from the disk and decrypt it. Return None if it is damaged or has another key.

    The content was checked before it was encrypted, and decryption fails if a single bit has changed since.
    """
    try:
        with path.open("rb") as file:
            # Drop the file from the page cache, which would hide what the SD card has really stored.
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
            return open_snapshot(file.read(), key)
    except (OSError, StoreError):
        return None
