"""Files that are whole or not there: write beside, sync, rename, sync the folder (rename(2), fsync(2))."""

import os
import stat
import sys
import tempfile
from pathlib import Path

ERASING = ".erasing"
"""Ends the name of a file whose content is to be overwritten."""
OTHERS = stat.S_IRWXG | stat.S_IRWXO


def private_folder(folder: Path) -> None:
    """Make a folder that only its owner may enter, or take away what others may do in the one that is there."""
    folder.mkdir(parents=True, exist_ok=True, mode=stat.S_IRWXU)
    mode = stat.S_IMODE(folder.stat().st_mode)
    if sys.platform != "win32" and mode & OTHERS:
        folder.chmod(mode & ~OTHERS)


def replaceable_parent(folder: Path) -> Path | None:
    """Return the nearest folder above in which another user may put something else in the place of `folder`."""
    trusted = {0, os.geteuid()}
    for parent in folder.resolve().parents:
        about = parent.stat()
        writable = stat.S_IWOTH | (stat.S_IWGRP if about.st_gid else 0)
        if about.st_uid not in trusted or (about.st_mode & writable and not about.st_mode & stat.S_ISVTX):
            return parent
    return None


def write_atomic(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """Replace `path` by `data` so that a power cut leaves the old or the new content; makes the folder."""
    _replace(path, data, mode=mode, sync=True)
    sync_folder(path.parent)


def write_atomic_on_fat(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """
    Do as `write_atomic`, also on a boot partition.

    FAT keeps a file's size and first cluster in its entry of the folder, and Linux fills in the entry of a new name only
    when it writes the file's inode. Until then a power cut leaves the file empty, though its folder was synced.
    """
    _replace(path, data, mode=mode, sync=True)
    with path.open("r+b") as file:
        os.fsync(file.fileno())
    sync_folder(path.parent)


def write_unsynced(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """
    Do as `write_atomic`, but only for a process that is killed: after a power cut the file may be old, empty or damaged.

    For what does not outlive a boot or is synced later: it need not wait for the disk.
    """
    _replace(path, data, mode=mode, sync=False)


def _replace(path: Path, data: bytes, *, mode: int, sync: bool) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    descriptor, name = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(descriptor, "wb") as file:
            if sys.platform != "win32":
                os.fchmod(file.fileno(), mode)
            file.write(data)
            file.flush()
            if sync:
                os.fsync(file.fileno())
        Path(name).replace(path)
    except BaseException:
        Path(name).unlink(missing_ok=True)
        raise


def write_changed(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """Do as `write_atomic`, unless `path` has that content already: flash wears out."""
    if not path.exists() or path.read_bytes() != data:
        write_atomic(path, data, mode=mode)


def write_erasing(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """
    Do as `write_atomic`, and overwrite the old content on the disk: for keys, and for what they were to protect.

    A power cut may leave the old file beside the new one; the next call, or `erase_leftovers`, sees to it. File
    systems that never overwrite in place (btrfs, f2fs) keep the old blocks until they need them.
    """
    old = path.with_name(path.name + ERASING)
    if old.exists():
        erase(old)
    if path.exists():
        old.hardlink_to(path)
    write_atomic(path, data, mode=mode)
    if old.exists():
        erase(old)


def erase(path: Path) -> None:
    """Overwrite a file where it is on the disk, and remove it; one that has another name, too, only loses this one."""
    with path.open("r+b") as file:
        about = os.fstat(file.fileno())
        if about.st_nlink == 1:
            left = about.st_size
            while left > 0:
                left -= file.write(bytes(min(left, 1 << 16)))
            file.flush()
            os.fsync(file.fileno())
    path.unlink()
    sync_folder(path.parent)


def erase_leftovers(folder: Path) -> None:
    """Finish what a power cut interrupted in `write_erasing`."""
    for path in folder.glob(f"*{ERASING}"):
        erase(path)


def sync_folder(folder: Path) -> None:
    """Make renames and removals in `folder` survive a power cut; Windows has no call for that."""
    if sys.platform == "win32":
        return
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def read_user_text(file: Path) -> str:
    """Return the text of a file that a user created, in UTF-8 or in the UTF-16 that Windows PowerShell's `>` writes.

    Raises:
        OSError: The file is unreadable.
        UnicodeError: The file is in neither encoding.
    """
    content = file.read_bytes()
    return content.decode("utf-16" if content.startswith(b"\xff\xfe") else "utf-8-sig")
