"""Giving a volume to the pod's fsGroup (pkg/volume/volume_linux.go): its files, and what it may do with them."""

import contextlib
import os
import stat
from pathlib import Path

from edgekube.lib.filesystem.beneath import walk_beneath

READ_WRITE = 0o660
READ_ONLY = 0o440
ENTER = 0o110
ON_ROOT_MISMATCH = "OnRootMismatch"


def give(folder: Path, group: int, *, policy: str, read_only: bool = False) -> bool:
    """
    Let `group` own everything in `folder`; tell whether anything was looked at.

    With the policy OnRootMismatch nothing is done when the folder itself is as it should be already.
    Raises OSError.
    """
    if policy == ON_ROOT_MISMATCH and _is_right(folder, group, read_only=read_only):
        return False
    bits = READ_ONLY if read_only else READ_WRITE
    for found in walk_beneath(folder):
        if not stat.S_ISLNK(found.about.st_mode):
            with contextlib.suppress(FileNotFoundError):
                _give(found.open(), group, bits)
    # The folder itself last: as long as it is not right, the work is not done.
    _give(os.open(folder, os.O_PATH | os.O_CLOEXEC), group, bits)
    return True


def _give(descriptor: int, group: int, bits: int) -> None:
    """Change what is open, and close it: by name it could be a link by now, to any file of the node."""
    try:
        about = os.fstat(descriptor)
        if stat.S_ISLNK(about.st_mode):
            return
        path = f"/proc/self/fd/{descriptor}"
        if about.st_gid != group:
            os.chown(path, -1, group)
        wanted = stat.S_IMODE(about.st_mode) | bits
        if stat.S_ISDIR(about.st_mode):
            wanted |= stat.S_ISGID | ENTER
        if wanted != stat.S_IMODE(os.fstat(descriptor).st_mode):
            Path(path).chmod(wanted)
    finally:
        os.close(descriptor)


def _is_right(folder: Path, group: int, *, read_only: bool) -> bool:
    about = folder.stat()
    wanted = (READ_ONLY if read_only else READ_WRITE) | ENTER | stat.S_ISGID
    return about.st_gid == group and stat.S_IMODE(about.st_mode) & wanted == wanted
