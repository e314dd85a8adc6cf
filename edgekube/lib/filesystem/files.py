"""Writes files atomically, so that a crash never leaves a partly written file.

The functions write a temporary file, sync it, rename it and sync the directory. See rename(2) and fsync(2).
"""

import os
import stat
import sys
import tempfile
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path

from edgekube.lib.libc import check_result, libc

ERASING_SUFFIX = ".erasing"
"""The name suffix of a file whose content still has to be overwritten."""
GROUP_AND_OTHER_PERMISSIONS = stat.S_IRWXG | stat.S_IRWXO
SYNC_STEP_BYTES = 1 << 20
"""The amount after which a large file is synced.

The syncs of other programs wait for the data that is queued before them. With 20 MB on a slow card, that
takes long enough to make etcd's requests fail.
"""


@contextmanager
def closing_descriptor(descriptor: int) -> Iterator[int]:
    """Yield a file descriptor, and close it at the end of the block."""
    try:
        yield descriptor
    finally:
        os.close(descriptor)


def opened_folder(folder: Path) -> AbstractContextManager[int]:
    """Yield a file descriptor of a directory."""
    return closing_descriptor(os.open(folder, os.O_RDONLY | os.O_DIRECTORY))


def private_folder(folder: Path) -> None:
    """Create a directory that only its owner can access, or restrict an existing one."""
    folder.mkdir(parents=True, exist_ok=True, mode=stat.S_IRWXU)
    mode = stat.S_IMODE(folder.stat().st_mode)
    if sys.platform != "win32" and mode & GROUP_AND_OTHER_PERMISSIONS:
        folder.chmod(mode & ~GROUP_AND_OTHER_PERMISSIONS)


def replaceable_parent(folder: Path) -> Path | None:
    """Return the nearest parent directory through which another user could replace `folder`.

    Return None if no parent directory allows that.
    """
    trusted = {0, os.geteuid()}
    for parent in folder.resolve().parents:
        info = parent.stat()
        writable = stat.S_IWOTH | (stat.S_IWGRP if info.st_gid else 0)
        if info.st_uid not in trusted or (info.st_mode & writable and not info.st_mode & stat.S_ISVTX):
            return parent
    return None


def write_atomic(path: Path, data: bytes, *, mode: int = 0o600, group: int = -1) -> None:
    """Replace a file so that a power cut leaves either the old or the new content.

    Args:
        path: The file to write. Missing parent directories are created.
        mode: The permissions of the new file.
        group: The group ID of the new file, or -1 for the default.
    """
    _replace(path, data, mode=mode, sync=True, group=group)
    sync_folder(path.parent)


def write_atomic_on_fat(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """Replace a file atomically, like `write_atomic`, in a way that is safe on a FAT partition.

    FAT stores a file's size and first cluster in its directory entry. Linux fills in the entry of a new name
    only when it writes the file's inode. Until then, a power cut leaves the file empty, even if the directory
    was synced.

    Args:
        path: The file to write. Missing parent directories are created.
        mode: The permissions of the new file.
    """
    _replace(path, data, mode=mode, sync=True)
    with path.open("r+b") as file:
        os.fsync(file.fileno())
    sync_folder(path.parent)


def write_unsynced(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """Replace a file atomically, without waiting for the disk.

    The write is safe if the process is killed. After a power cut, the file may be old, empty or damaged. Use
    this for data that is not needed after a reboot or that is synced later.

    Args:
        path: The file to write. Missing parent directories are created.
        mode: The permissions of the new file.
    """
    _replace(path, data, mode=mode, sync=False)


def _replace(path: Path, data: bytes, *, mode: int, sync: bool, group: int = -1) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(descriptor, "wb") as file:
            if sys.platform != "win32":
                if group >= 0:
                    os.fchown(file.fileno(), -1, group)
                os.fchmod(file.fileno(), mode)
            for start in range(0, max(len(data), 1), SYNC_STEP_BYTES):
                file.write(data[start : start + SYNC_STEP_BYTES])
                file.flush()
                if sync:
                    os.fsync(file.fileno())
        Path(name).replace(path)
    except BaseException:
        Path(name).unlink(missing_ok=True)
        raise


def write_changed(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """Replace a file atomically, unless it already has this content. This reduces flash wear.

    Args:
        path: The file to write. Missing parent directories are created.
        mode: The permissions of the file, if it is written.
    """
    if not has_content(path, data):
        write_atomic(path, data, mode=mode)


def has_content(path: Path, data: bytes) -> bool:
    """Return whether a file exists, is readable and contains exactly `data`."""
    try:
        return path.read_bytes() == data
    except OSError:
        return False


def write_erasing(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """Replace a file atomically, and overwrite its old content on the disk.

    Use this for keys and for the data that they protect. A power cut may leave the old file next to the new
    one. The next call or `erase_leftovers` then erases it. File systems that never overwrite in place (btrfs,
    f2fs) keep the old blocks until they reuse them.

    Args:
        path: The file to write. Missing parent directories are created.
        mode: The permissions of the new file.
    """
    old = path.with_name(path.name + ERASING_SUFFIX)
    if old.exists():
        erase(old)
    if path.exists():
        old.hardlink_to(path)
    write_atomic(path, data, mode=mode)
    if old.exists():
        erase(old)


def erase(path: Path) -> None:
    """Overwrite a file with zeros and delete it. A file with other hard links is only unlinked."""
    with path.open("r+b") as file:
        info = os.fstat(file.fileno())
        if info.st_nlink == 1:
            remaining = info.st_size
            while remaining > 0:
                remaining -= file.write(bytes(min(remaining, 1 << 16)))
            file.flush()
            os.fsync(file.fileno())
    path.unlink()
    sync_folder(path.parent)


def erase_leftovers(folder: Path) -> None:
    """Erase the old files that an interrupted `write_erasing` left in a directory."""
    for path in folder.glob(f"*{ERASING_SUFFIX}"):
        erase(path)


def sync_folder(folder: Path) -> None:
    """Sync a directory, so that renames and deletions in it survive a power cut.

    This does nothing on Windows, which has no equivalent call.
    """
    if sys.platform == "win32":
        return
    with opened_folder(folder) as descriptor:
        os.fsync(descriptor)


def sync_file_system(folder: Path) -> None:
    """Make all data on the file system of `folder` durable, including what other programs have written.

    This is much faster than syncing thousands of files one by one. It works only on Linux. See syncfs(2).
    """
    with closing_descriptor(os.open(folder, os.O_RDONLY | os.O_CLOEXEC)) as descriptor:
        check_result(libc().syncfs(descriptor), folder)
        # syncfs does not report an error for a file system that has been shut down, but fsync does.
        os.fsync(descriptor)


def read_user_text(file: Path) -> str:
    """Read a user's text file, in UTF-8 or in the UTF-16 that Windows PowerShell's `>` writes.

    Raises:
        OSError: The file is unreadable.
        UnicodeError: The file is in neither encoding.
    """
    content = file.read_bytes()
    return content.decode("utf-16" if content.startswith(b"\xff\xfe") else "utf-8-sig")
