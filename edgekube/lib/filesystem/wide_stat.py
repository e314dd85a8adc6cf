"""Lets a Python with a 32-bit time_t examine files whose dates are after January 2038.

The armhf package has such a Python. Its stat(2) fails with EOVERFLOW for these files, and a pod can give any
date to its files and to the top directory of a volume. `pathlib`, `shutil` and `os.path` all call stat, so
`install` replaces the functions in `os`. The stat method of scandir entries cannot be replaced. Do not
use it for a pod's files.
"""

import ctypes
import errno
import os
import struct
from collections.abc import Callable
from typing import Any

from edgekube.lib.architecture import POINTER_BITS
from edgekube.lib.libc import check_result, libc

AT_FDCWD = -100
AT_SYMLINK_NOFOLLOW = 0x100
AT_NO_AUTOMOUNT = 0x800
AT_EMPTY_PATH = 0x1000
STATX_BASIC_STATS = 0x7FF
STATX = "=4xI8x3IH2x3Q8xqI4x16xqI4xqI4x4I112x"
"""The layout of `struct statx`, without the fields that stat(2) lacks. See statx(2)."""
MAX_SECONDS = 2**31 - 1


def install() -> None:
    """On a 32-bit system, make `os.stat`, `os.lstat` and `os.fstat` use `statx` if a date is too late."""
    if POINTER_BITS != 32:
        return
    os.stat = _with_fallback(os.stat)
    os.lstat = _with_fallback(os.lstat, follow_symlinks=False)
    os.fstat = _with_fallback(os.fstat)
    # shutil.rmtree resists symbolic link attacks only if it finds os.stat in these sets.
    for functions in (os.supports_fd, os.supports_dir_fd, os.supports_follow_symlinks):
        functions.add(os.stat)


def _with_fallback(function: Callable[..., os.stat_result], **fixed: bool) -> Callable[..., os.stat_result]:
    def call(path: Any, **options: Any) -> os.stat_result:
        try:
            return function(path, **options)
        except OSError as error:
            if error.errno != errno.EOVERFLOW:
                raise
        return statx(path, **options, **fixed)

    return call


def statx(
    path: int | str | bytes | os.PathLike[str], *, dir_fd: int | None = None, follow_symlinks: bool = True
) -> os.stat_result:
    """Work like `os.stat`, but limit the times to the range that `os.utime` accepts on every system."""
    flags = AT_NO_AUTOMOUNT | (0 if follow_symlinks else AT_SYMLINK_NOFOLLOW)
    if isinstance(path, int):
        target = (path, b"", flags | AT_EMPTY_PATH)
    else:
        target = (AT_FDCWD if dir_fd is None else dir_fd, os.fsencode(path), flags)
    buffer = ctypes.create_string_buffer(struct.calcsize(STATX))
    check_result(libc().statx(*target, STATX_BASIC_STATS, buffer))
    block_size, links, uid, gid, mode, inode, size, blocks, *rest = struct.unpack(STATX, buffer.raw)
    *times, special_major, special_minor, major, minor = rest
    extra = {
        "st_blksize": block_size,
        "st_blocks": blocks,
        "st_rdev": os.makedev(special_major, special_minor),
    }
    whole = {}
    for name, seconds, fraction in zip(("atime", "ctime", "mtime"), times[::2], times[1::2], strict=True):
        whole[name] = max(-MAX_SECONDS, min(seconds, MAX_SECONDS))
        extra[f"st_{name}"] = whole[name] + fraction / 10**9
        extra[f"st_{name}_ns"] = whole[name] * 10**9 + fraction
    fields = (mode, inode, os.makedev(major, minor), links, uid, gid, size)
    return os.stat_result((*fields, whole["atime"], whole["mtime"], whole["ctime"]), extra)
