"""mount(2) and umount2(2) through libc: two calls need no subprocess."""

import contextlib
import ctypes
import errno
import os
import re
import stat
from collections.abc import Sequence
from pathlib import Path

MS_RDONLY = 1
MS_NOSUID = 2
MS_NODEV = 4
MS_BIND = 1 << 12
MS_REC = 1 << 14
MS_PRIVATE = 1 << 18
MS_SLAVE = 1 << 19
MS_SHARED = 1 << 20
MNT_DETACH = 2
UMOUNT_NOFOLLOW = 8
PROPAGATION = {"private": MS_PRIVATE, "rslave": MS_SLAVE}
"""What a bind mount is made after it is there; any other shares mounts with where it came from."""


def mount_tmpfs(folder: Path, *, size: int = 0) -> None:
    """
    Mount a tmpfs of `size` bytes (0: the kernel's default, half the memory); harmless when one is there.

    What is in it is never swapped out to flash, from Linux 6.4 on (tmpfs(5), noswap).
    """
    folder.mkdir(parents=True, exist_ok=True)
    if folder.is_mount():
        return
    options = f"mode=0777{f',size={size}' if size else ''}"
    for each in (f"{options},noswap", options):
        answer = _libc().mount(b"tmpfs", os.fsencode(folder), b"tmpfs", MS_NOSUID | MS_NODEV, each.encode())
        if answer == 0 or ctypes.get_errno() != errno.EINVAL:
            break
    _check(answer, folder)


def mount_overlay(folder: Path, layers: Sequence[str]) -> None:
    """Mount folders over each other, the first on top, to be read only; harmless when it is done."""
    folder.mkdir(parents=True, exist_ok=True)
    if folder.is_mount():
        return
    with contextlib.ExitStack() as opened:
        # The options have one page: too little for the real paths of 40 layers.
        names = []
        for layer in layers:
            descriptor = os.open(layer, os.O_PATH | os.O_CLOEXEC)
            opened.callback(os.close, descriptor)
            names.append(f"/proc/self/fd/{descriptor}")
        options = f"lowerdir={':'.join(names)}".encode()
        _check(
            _libc().mount(b"overlay", os.fsencode(folder), b"overlay", MS_RDONLY | MS_NODEV, options), folder
        )


def mount_bind(descriptor: int, target: Path, *, propagation: str) -> None:
    """
    Mount what an open descriptor stands for at `target`, which is made; `propagation` as of `runtime.base.Mount`.

    By descriptor, for a name may lead elsewhere by now.
    """
    target.parent.mkdir(parents=True, exist_ok=True)
    if stat.S_ISDIR(os.fstat(descriptor).st_mode):
        target.mkdir()
    else:
        target.touch()
    source = f"/proc/self/fd/{descriptor}".encode()
    _check(_libc().mount(source, os.fsencode(target), None, MS_BIND, None), target)
    if kind := PROPAGATION.get(propagation):
        _check(_libc().mount(None, os.fsencode(target), None, kind, None), target)


def make_rshared(folder: Path) -> None:
    """Make `folder` a shared mount: what is mounted or unmounted below reaches its copies (mount_namespaces(7))."""
    folder.mkdir(parents=True, exist_ok=True)
    name = os.fsencode(folder)
    if _libc().mount(None, name, None, MS_SHARED | MS_REC, None) != 0:
        # EINVAL: not a mount point yet.
        _check(_libc().mount(name, name, None, MS_BIND | MS_REC, None), folder)
        _check(_libc().mount(None, name, None, MS_SHARED | MS_REC, None), folder)


def is_shared(folder: Path) -> bool:
    """Tell whether `folder` is, or would be, in a shared mount."""
    path = folder.resolve()
    shared = {_unescaped(fields[4]): fields[6].startswith(b"shared:") for fields in _mountinfo()}
    return next((shared[name] for name in map(bytes, (path, *path.parents)) if name in shared), False)


def unmount_below(folder: Path) -> None:
    """Unmount everything below `folder`, the last mounted first; even what is in use."""
    inside = os.fsencode(folder.resolve()) + b"/"
    for name in reversed(_mount_points()):
        if name.startswith(inside):
            # What shares mounts with another place may have gone with that one.
            answer = _libc().umount2(name, MNT_DETACH | UMOUNT_NOFOLLOW)
            if ctypes.get_errno() not in {errno.EINVAL, errno.ENOENT}:
                _check(answer, Path(os.fsdecode(name)))


def is_mounted(path: Path) -> bool:
    """Tell whether something is mounted at `path`, without a look at it: a file server that is gone never answers."""
    return os.fsencode(path.parent.resolve() / path.name) in _mount_points()


def _mount_points() -> list[bytes]:
    return [_unescaped(fields[4]) for fields in _mountinfo()]


def _mountinfo() -> list[list[bytes]]:
    return [line.split() for line in Path("/proc/self/mountinfo").read_bytes().splitlines()]


def _unescaped(name: bytes) -> bytes:
    """Return a path as it is: mountinfo writes blanks and backslashes as octal numbers (proc(5))."""
    return re.sub(rb"\\([0-7]{3})", lambda found: bytes((int(found[1], 8),)), name)


def unmount(folder: Path) -> None:
    """Unmount, even while in use; harmless when nothing is mounted."""
    if folder.is_mount():
        _check(_libc().umount2(os.fsencode(folder), MNT_DETACH), folder)


def _libc() -> ctypes.CDLL:
    return ctypes.CDLL(None, use_errno=True)


def _check(answer: int, folder: Path) -> None:
    if answer != 0:
        code = ctypes.get_errno()
        raise OSError(code, os.strerror(code), str(folder))
