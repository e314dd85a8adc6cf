"""Mounts and unmounts file systems by calling mount(2) and umount2(2), without a subprocess."""

import contextlib
import ctypes
import errno
import os
import re
import stat
from collections.abc import Sequence
from pathlib import Path

from edgekube.lib.libc import check_result, libc

MS_RDONLY = 1
MS_NOSUID = 2
MS_NODEV = 4
MS_NOEXEC = 8
MS_REMOUNT = 32
MS_BIND = 1 << 12
MS_REC = 1 << 14
MS_PRIVATE = 1 << 18
MS_SLAVE = 1 << 19
MS_SHARED = 1 << 20
FSTAB = Path("/etc/fstab")
SMALL_BYTES = 1 << 30
MNT_DETACH = 2
UMOUNT_NOFOLLOW = 8
PROPAGATION = {"private": MS_PRIVATE, "rslave": MS_SLAVE}
"""The mount flag for each propagation mode.

With any other mode, a bind mount shares mounts with its source.
"""


def mount_tmpfs(folder: Path, *, size: int = 0, executable: bool = True) -> None:
    """Mount a tmpfs at `folder`, unless something is already mounted there.

    `size` is in bytes, and 0 selects the kernel's default of half the memory. On Linux 6.4 and newer, the
    contents are never swapped to flash (`noswap` in tmpfs(5)). If `executable` is False, programs in the
    file system cannot be run.
    """
    folder.mkdir(parents=True, exist_ok=True)
    if folder.is_mount():
        return
    options = f"mode=0777{f',size={size}' if size else ''}"
    flags = MS_NOSUID | MS_NODEV | (0 if executable else MS_NOEXEC)
    for each in (f"{options},noswap", options):
        result = libc().mount(b"tmpfs", os.fsencode(folder), b"tmpfs", flags, each.encode())
        if result == 0 or ctypes.get_errno() != errno.EINVAL:
            break
    check_result(result, folder)


def mount_overlay(folder: Path, layers: Sequence[str]) -> None:
    """Mount `layers` as a read-only overlay at `folder`, with the first layer on top.

    Do nothing if something is already mounted there.
    """
    folder.mkdir(parents=True, exist_ok=True)
    if folder.is_mount():
        return
    with contextlib.ExitStack() as opened:
        # Mount options are limited to one memory page, which is too small for the real paths of 40 layers.
        names = []
        for layer in layers:
            descriptor = os.open(layer, os.O_PATH | os.O_CLOEXEC)
            opened.callback(os.close, descriptor)
            names.append(f"/proc/self/fd/{descriptor}")
        options = f"lowerdir={':'.join(names)}".encode()
        check_result(
            libc().mount(b"overlay", os.fsencode(folder), b"overlay", MS_RDONLY | MS_NODEV, options), folder
        )


def mount_bind(descriptor: int, target: Path, *, propagation: str) -> None:
    """Bind-mount an open file or directory.

    Args:
        descriptor: The source. It is a descriptor because a path could have been redirected in the meantime.
        target: The mount point, which this function creates.
        propagation: The propagation mode, as in `runtime.base.Mount`.
    """
    target.parent.mkdir(parents=True, exist_ok=True)
    if stat.S_ISDIR(os.fstat(descriptor).st_mode):
        target.mkdir()
    else:
        target.touch()
    source = f"/proc/self/fd/{descriptor}".encode()
    check_result(libc().mount(source, os.fsencode(target), None, MS_BIND, None), target)
    if kind := PROPAGATION.get(propagation):
        check_result(libc().mount(None, os.fsencode(target), None, kind, None), target)


def set_bind_flags(target: Path, flags: int) -> None:
    """Replace the flags of a bind mount, such as MS_RDONLY. Its source is not affected."""
    check_result(libc().mount(None, os.fsencode(target), None, MS_REMOUNT | MS_BIND | flags, None), target)


def make_rslave(folder: Path) -> None:
    """Keep new mounts below the mount point `folder` from propagating to other mount namespaces."""
    check_result(libc().mount(None, os.fsencode(folder), None, MS_SLAVE | MS_REC, None), folder)


def make_rshared(folder: Path) -> None:
    """Make `folder` a shared mount, so that mounts below it propagate (mount_namespaces(7))."""
    folder.mkdir(parents=True, exist_ok=True)
    name = os.fsencode(folder)
    if libc().mount(None, name, None, MS_SHARED | MS_REC, None) != 0:
        # The call fails with EINVAL if the directory is not a mount point yet.
        check_result(libc().mount(name, name, None, MS_BIND | MS_REC, None), folder)
        check_result(libc().mount(None, name, None, MS_SHARED | MS_REC, None), folder)


def is_shared(folder: Path) -> bool:
    """Return whether `folder` is on a shared mount. The directory does not have to exist."""
    path = folder.resolve()
    shared = {_unescaped(fields[4]): fields[6].startswith(b"shared:") for fields in _mountinfo()}
    return next((shared[name] for name in map(bytes, (path, *path.parents)) if name in shared), False)


def unmount_below(folder: Path) -> None:
    """Unmount everything below `folder` in reverse mount order, even if it is in use."""
    inside = os.fsencode(folder.resolve()) + b"/"
    for name in reversed(_mount_points()):
        if name.startswith(inside):
            _detach(name)


def unmount_file_system(folder: Path) -> None:
    """Unmount the file system at `folder` and all its bind mounts, and remove their empty mount points.

    Removing a mount point also detaches the copies of the mount in other namespaces (mount_namespaces(7)).
    """
    table = _mountinfo()
    name = os.fsencode(folder.resolve())
    devices = {fields[2] for fields in table if _unescaped(fields[4]) == name}
    _remove_mounts([fields for fields in table if fields[2] in devices])


def backing_file(device: str) -> Path:
    """Return the file of a loop device, even a deleted one. Raise FileNotFoundError if there is none."""
    file = Path("/sys/block", Path(device).name, "loop/backing_file").read_bytes()
    return Path(os.fsdecode(file[:-1].removesuffix(b" (deleted)")))


def unmount_images(path: Path) -> None:
    """Like `unmount_file_system`, but for each loop device whose file is or was at or below `path`."""
    path = path.resolve()
    found = []
    for fields in _mountinfo():
        if fields[-2].startswith(b"/dev/loop"):
            with contextlib.suppress(FileNotFoundError):
                if backing_file(os.fsdecode(fields[-2])).is_relative_to(path):
                    found.append(fields)
    _remove_mounts(found)


def _remove_mounts(table: Sequence[list[bytes]]) -> None:
    for fields in reversed(table):
        name = _unescaped(fields[4])
        _detach(name)
        point = Path(os.fsdecode(name))
        with contextlib.suppress(OSError):
            (point.unlink if point.is_file() and not point.stat().st_size else point.rmdir)()


def _detach(name: bytes) -> None:
    # A shared mount may have disappeared already, together with its peer.
    result = libc().umount2(name, MNT_DETACH | UMOUNT_NOFOLLOW)
    if ctypes.get_errno() not in {errno.EINVAL, errno.ENOENT}:
        check_result(result, Path(os.fsdecode(name)))


def source_of(folder: Path) -> str:
    """Return the device that is mounted at `folder`, or "" if that is not a mount point."""
    sources = {_unescaped(fields[4]): fields[-2] for fields in _mountinfo()}
    return os.fsdecode(sources.get(os.fsencode(folder.resolve()), b""))


def is_small_or_in_memory(path: Path, *, unlike: Path) -> bool:
    """Return whether `path` is on a file system that is unsuitable for logs, and not on that of `unlike`.

    Neither path has to exist. Raise OSError if a file system cannot be examined.
    """
    folder, other = (next(filter(Path.exists, (each, *each.absolute().parents))) for each in (path, unlike))
    device = folder.stat().st_dev
    if device == other.stat().st_dev:
        return False
    number = b"%d:%d" % (os.major(device), os.minor(device))
    space = os.statvfs(folder)
    return space.f_blocks * space.f_frsize < SMALL_BYTES or any(
        fields[2] == number and (fields[-3] == b"tmpfs" or fields[-2].startswith(b"/dev/zram"))
        for fields in _mountinfo()
    )


def is_mounted(path: Path) -> bool:
    """Return whether something is mounted at `path`.

    The path itself is not accessed, because that would hang if its file server is unreachable.
    """
    return os.fsencode(path.parent.resolve() / path.name) in _mount_points()


def missing_mount(path: Path, sub_path: str = "") -> Path | None:
    """Return a mount point at or above `path` that fstab(5) lists, but at which nothing is mounted.

    `sub_path` is appended to `path` without following its symbolic links, which a pod may control. The
    trigger of an automount counts as mounted, because no write can reach the directory below it.
    """
    # Only `path` is resolved, because accessing the mount point of an unrelated file server could hang.
    literal = path / sub_path
    resolved = path.resolve() / sub_path
    above = {literal, *literal.parents, resolved, *resolved.parents} - {Path("/")}
    return next((point for point in _fstab() if point in above and not is_mounted(point.resolve())), None)


def missing_mounts_below(path: Path, sub_path: str = "") -> dict[Path, Path]:
    """Like `missing_mount`, but map the outermost directories below the path to their relative paths.

    Entries with the option `noauto` are left out, because it is normal that they are not mounted.
    """
    roots = (path / sub_path, path.resolve() / sub_path)
    found = {
        point: point.relative_to(root)
        for point, options in _fstab().items()
        for root in roots
        if root in point.parents and b"noauto" not in options
        if not (is_mounted(point) or point.is_symlink() or point.is_file())
    }
    return {point: relative for point, relative in found.items() if found.keys().isdisjoint(point.parents)}


def idle_automount(path: Path) -> Path | None:
    """Return a mount point of fstab(5) at or above `path` that has only the trigger of an automount.

    The path is not accessed, so this call neither hangs nor triggers the mount. See systemd.automount(5).
    """
    for point, options in _fstab().items():
        if b"x-systemd.automount" in options and path.is_relative_to(point):
            kinds = {fields[-3] for fields in _mountinfo() if _unescaped(fields[4]) == bytes(point)}
            if kinds == {b"autofs"}:
                return point
    return None


def trigger_automount(point: Path) -> None:
    """Block until an automount has finished, or raise OSError. Unlike open(2), stat(2) would not start it."""
    os.close(os.open(point, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC))


def _fstab() -> dict[Path, list[bytes]]:
    """Return the options of each mount point in fstab(5)."""
    try:
        entries = [line.split() for line in FSTAB.read_bytes().splitlines()]
    except OSError:
        return {}
    return {
        Path(os.fsdecode(_unescaped(fields[1]))): b"".join(fields[3:4]).split(b",")
        for fields in entries
        if len(fields) > 1 and not fields[0].startswith(b"#")
    }


def _mount_points() -> list[bytes]:
    return [_unescaped(fields[4]) for fields in _mountinfo()]


def _mountinfo() -> list[list[bytes]]:
    return [line.split() for line in Path("/proc/self/mountinfo").read_bytes().splitlines()]


def _unescaped(name: bytes) -> bytes:
    """Decode the octal escapes that mountinfo uses for spaces and backslashes (proc(5))."""
    return re.sub(rb"\\([0-7]{3})", lambda found: bytes((int(found[1], 8),)), name)


def unmount(folder: Path) -> None:
    """Unmount `folder`, even if it is in use. Do nothing if it is not a mount point."""
    if folder.is_mount():
        unmount_file(folder)


def unmount_file(path: Path) -> None:
    """Unmount a file or directory, even if it is in use. Raise OSError if it is not a mount point."""
    check_result(libc().umount2(os.fsencode(path), MNT_DETACH), path)


def unmount_bind(folder: Path) -> None:
    """Like `unmount`, but also for a bind mount from the same file system, which takes longer to detect."""
    if is_mounted(folder):
        check_result(libc().umount2(os.fsencode(folder), MNT_DETACH), folder)
