"""Makes the free space in a Btrfs image follow the free space of its disk.

An image has the size of its whole disk. The balloon is a file outside `data` that stands for everything else
on that disk. Its blocks are allocated but never written, so they remain holes in the image. The writes of the
volume's own pods do not change its size. Shrinking the file system instead would relocate their data.

All functions except `plan_size` block, and their caller must hold `locked`.
"""

import contextlib
import errno
import fcntl
import os
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

from edgekube.lib.filesystem.disk_usage import BLOCK_BYTES
from edgekube.lib.filesystem.files import closing_descriptor, opened_folder, sync_file_system

NAME = "balloon"
SEGMENT_BYTES = 256 << 20
"""Btrfs frees only whole extents, so the balloon is cut only at multiples of this, which no extent spans."""
MIN_STEP_BYTES = 32 << 20
"""Smaller changes are ignored, because each change writes about 100 kB to the disk."""


def plan_size(current_bytes: int, *, other_bytes: int, disk_free_bytes: int, image_free_bytes: int) -> int:
    """Return the balloon's next size, given the space that everything except the image takes on the disk."""
    # Snapshots and deletions need some room in the image, even if the disk has none.
    most_bytes = current_bytes + max(image_free_bytes - MIN_STEP_BYTES, 0)
    wanted_bytes = min(max(other_bytes, 0), most_bytes)
    is_close = abs(wanted_bytes - current_bytes) < max(MIN_STEP_BYTES, disk_free_bytes // 20)
    return current_bytes if is_close else wanted_bytes


@contextlib.contextmanager
def locked(root: Path) -> Iterator[None]:
    """Keep other threads from changing the balloon of one image."""
    with opened_folder(root) as descriptor:
        fcntl.flock(descriptor, fcntl.LOCK_EX)
        try:
            yield
        finally:
            fcntl.flock(descriptor, fcntl.LOCK_UN)  # A forked child may still have the descriptor.


def size_of(root: Path) -> int:
    """Return the size of the balloon in bytes, or 0 if the image has none."""
    return (root / NAME).stat().st_size if (root / NAME).exists() else 0


def used_bytes(root: Path) -> int:
    """Return the size of everything else in the image."""
    return max(shutil.disk_usage(root).used - size_of(root), 0)


def remove(root: Path) -> None:
    """Delete the balloon if it exists. This also works in a full image."""
    if size_of(root):
        (root / NAME).unlink()
        sync_file_system(root)


def adjust(root: Path, image: Path, *, discard: Callable[[], object]) -> None:
    """Give the balloon its planned size. `discard` must turn the image's free blocks into holes."""
    inner = shutil.disk_usage(root)
    disk = shutil.disk_usage(image)
    if disk.total - disk.used < MIN_STEP_BYTES:
        return  # A failed write would make the image read-only.
    current_bytes = size_of(root)
    # On a disk with compression, the image takes less space than its data.
    own_bytes = max(image.stat().st_blocks * BLOCK_BYTES, used_bytes(root))
    size_bytes = plan_size(
        current_bytes,
        other_bytes=inner.total - disk.free - own_bytes,
        disk_free_bytes=disk.free,
        image_free_bytes=inner.free,
    )
    if size_bytes != current_bytes:
        resize(root, size_bytes, discard=discard)


def resize(root: Path, size_bytes: int, *, discard: Callable[[], object]) -> None:
    """Change the size of the balloon, as far as the image has room."""
    if size_bytes < size_of(root):
        try:
            os.truncate(root / NAME, size_bytes - size_bytes % SEGMENT_BYTES)
        except OSError:
            remove(root)
    sync_file_system(root)
    discard()  # Blocks that the balloon has taken can no longer be returned to the disk.
    try:
        with closing_descriptor(os.open(root / NAME, os.O_WRONLY | os.O_CREAT, 0o600)) as file:
            while (start := os.fstat(file).st_size) < size_bytes:
                length = min(size_bytes - start, SEGMENT_BYTES - start % SEGMENT_BYTES)
                os.posix_fallocate(file, start, length)
    except OSError as error:
        if error.errno != errno.ENOSPC:  # A pod has just taken the space.
            raise
    sync_file_system(root)
