"""Apply a pod's fsGroup to the ownership and permissions of a volume's files.

This follows pkg/volume/volume_linux.go in Kubernetes.
"""

import contextlib
import os
import stat
from pathlib import Path

from edgekube.lib.filesystem.beneath import walk_beneath

READ_WRITE = 0o660
READ_ONLY = 0o440
DIRECTORY_SEARCH = 0o110
ON_ROOT_MISMATCH = "OnRootMismatch"


def apply_fs_group(folder: Path, group: int, *, policy: str, read_only: bool = False) -> bool:
    """Recursively set the group of `folder`, and grant that group access.

    Args:
        group: The ID of the group.
        policy: The pod's fsGroupChangePolicy. With "OnRootMismatch", nothing is changed if `folder` itself
            already has the correct group and mode.
        read_only: Whether to grant read access only.

    Returns:
        False if the policy allowed the volume to be skipped, otherwise True.

    Raises:
        OSError: A file cannot be changed.
    """
    if policy == ON_ROOT_MISMATCH and _has_fs_group(folder, group, read_only=read_only):
        return False
    bits = READ_ONLY if read_only else READ_WRITE
    for entry in walk_beneath(folder):
        if not stat.S_ISLNK(entry.about.st_mode):
            with contextlib.suppress(FileNotFoundError):
                _apply_to_file(entry.open(), group, bits)
    # Change the root last, so that OnRootMismatch repeats an interrupted run.
    _apply_to_file(os.open(folder, os.O_PATH | os.O_CLOEXEC), group, bits)
    return True


def _apply_to_file(descriptor: int, group: int, bits: int) -> None:
    """Set the group and add permission bits to an open file, then close it.

    Using the file's name would be unsafe, because a pod could replace it with a symlink to any file on the
    node.
    """
    try:
        file_stat = os.fstat(descriptor)
        if stat.S_ISLNK(file_stat.st_mode):
            return
        path = f"/proc/self/fd/{descriptor}"
        if file_stat.st_gid != group:
            os.chown(path, -1, group)
        desired_mode = stat.S_IMODE(file_stat.st_mode) | bits
        if stat.S_ISDIR(file_stat.st_mode):
            desired_mode |= stat.S_ISGID | DIRECTORY_SEARCH
        if desired_mode != stat.S_IMODE(os.fstat(descriptor).st_mode):
            Path(path).chmod(desired_mode)
    finally:
        os.close(descriptor)


def _has_fs_group(folder: Path, group: int, *, read_only: bool) -> bool:
    file_stat = folder.stat()
    desired_mode = (READ_ONLY if read_only else READ_WRITE) | DIRECTORY_SEARCH | stat.S_ISGID
    return file_stat.st_gid == group and stat.S_IMODE(file_stat.st_mode) & desired_mode == desired_mode
