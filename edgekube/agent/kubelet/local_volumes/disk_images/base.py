"""Defines the interface of disk images. An image is a sparse file that contains a file system with snapshots.

Its root directory has two entries. `data` holds the files that pods use, and `snapshots` holds read-only
snapshots of them. The image of a standby copy needs no `data`. An image may be renamed while it is mounted.
"""

from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Protocol

from edgekube.lib.errors import EdgekubeError

DATA = "data"
SNAPSHOTS = "snapshots"
BACKUP_PREFIX = "backup-"
COPY_PREFIX = "copy-"


class DiskImageError(EdgekubeError):
    """An operation on a disk image has failed."""


class DiskImages(Protocol):
    """Operates on images. All methods can raise DiskImageError or OSError, and the synchronous ones block."""

    def create(self, image: Path) -> Path:
        """Create and mount an image with empty `data`, and return its root directory."""

    def mount(self, image: Path) -> Path:
        """Mount an image unless it is mounted, and return its root directory."""

    def is_working(self, image: Path) -> bool:
        """Return whether an image is mounted and writable. After a failed write, it must be mounted again."""

    def attach(self, image: Path, directory: Path) -> None:
        """Mount an image, and show its `data` at `directory`, which must be empty or missing."""

    def fill(self, data: Path, source: Path) -> None:
        """Durably move the files and the attributes of a directory in the same image to its empty `data`."""

    def snapshot(self, source: Path, target: Path, *, is_writable: bool = False) -> None:
        """Take a durable snapshot of `data` or of another snapshot in the same image."""

    def delete(self, snapshot: Path) -> None:
        """Delete a snapshot, the remains of one, or `data`. Do nothing if it does not exist."""

    def has_changed(self, data: Path, snapshot: Path) -> bool:
        """Return whether the attached `data` may differ from one of its snapshots. This reads no file."""

    async def send(
        self,
        snapshot: Path,
        parent: Path | None,
        *,
        write: Callable[[bytes], Awaitable[None]],
        is_urgent: bool = False,
    ) -> None:
        """Write a snapshot as a stream. With a parent, the stream contains only the differences from that.

        `is_urgent` means that stopped pods wait for the result, so a busy disk must not starve the work.
        """

    async def receive(self, snapshot: Path, stream: AsyncIterator[bytes], *, is_urgent: bool = False) -> None:
        """Create a snapshot from an untrusted stream, under the name that it had when it was sent."""

    def has_errors(self, root: Path) -> bool:
        """Return whether a block was unreadable or had a wrong checksum since the last successful `scrub`."""

    async def scrub(self, root: Path) -> None:
        """Read all blocks slowly, so that the result of `has_errors` covers the whole image."""

    def used_bytes(self, root: Path) -> int:
        """Return the size of the data and all snapshots."""

    def snapshot_bytes(self, root: Path) -> int:
        """Estimate the space that only snapshots use. The result is too high if that takes too long."""

    def trim(self, root: Path) -> None:
        """Return the unused space of an image to its disk."""

    def match_free_space(self, root: Path) -> None:
        """Make the image report about as much free space as its disk has now. `receive` undoes this."""


def snapshots_in(root: Path, prefix: str = "") -> list[Path]:
    """Return the snapshots whose names start with `prefix`. This function blocks."""
    return sorted(each for each in (root / SNAPSHOTS).iterdir() if each.name.startswith(prefix))
