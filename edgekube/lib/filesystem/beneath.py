"""Safely accesses files in a directory that an untrusted process may change concurrently.

This is the equivalent of RESOLVE_BENEATH in openat2(2). A path is opened one component at a time, relative to
the previously opened directory, and this module resolves symbolic links itself. Every opened file was
therefore inside the directory at that moment, and its descriptor keeps referring to the same file.
"""

import contextlib
import errno
import itertools
import os
import shutil
import stat
import subprocess
from collections.abc import Generator
from dataclasses import dataclass
from pathlib import Path

from edgekube.lib.filesystem.files import closing_descriptor
from edgekube.lib.filesystem.mounts import unmount_below

MAX_LINKS = 40
"""The maximum number of symbolic links in one path, as in the kernel (path_resolution(7))."""
MAX_DEPTH = 256
"""The maximum directory depth of a path. Each level holds an open file descriptor."""
SMALL_TREE = 300
"""Trees with fewer entries are removed with `shutil.rmtree`, which holds one open descriptor per level."""
MAX_ERROR_BYTES = 4096
OPEN_DIRECTORY_FLAGS = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
OPEN_PATH_FLAGS = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC


class PathEscapes(OSError):
    """A path resolves to a location outside its base directory."""

    def __init__(self, path: str) -> None:
        super().__init__(errno.EXDEV, "the path leads out of its folder", path)


def open_beneath(folder: Path, path: str, *, make: bool = False) -> int:
    """Open `path` inside `folder` and return an O_PATH file descriptor.

    O_PATH has no side effects on pipes or devices.

    Args:
        folder: The base directory that the path must not leave.
        path: The untrusted path, relative to `folder`.
        make: Whether to create missing directories, with the owner and mode of `folder`.

    Raises:
        PathEscapes: The path leads outside `folder`.
        OSError: The path cannot be opened.
    """
    if "\0" in path:
        raise _os_error(errno.EINVAL, path)
    resolver = _PathResolver(folder, path, make=make)
    try:
        resolver.follow()
        return resolver.opened.pop()
    finally:
        resolver.back_to(0)


class _PathResolver:
    """Resolves a path. `opened` holds the descriptors from the base directory to the current position."""

    def __init__(self, folder: Path, path: str, *, make: bool) -> None:
        self._path = path
        self._create = make
        self._roots = tuple(f"{str(root).rstrip('/')}/" for root in (folder, folder.resolve()))
        self._parts = path.split("/")[::-1]
        self.opened = [os.open(folder, os.O_PATH | os.O_CLOEXEC)]

    def follow(self) -> None:
        """Open all remaining components of the path."""
        links = 0
        while self._parts:
            part = self._parts.pop()
            if part == "..":
                if len(self.opened) == 1:
                    raise PathEscapes(self._path)
                self.back_to(len(self.opened) - 1)
            elif part not in {"", "."}:
                self.opened.append(self._open(part))
            if len(self.opened) > MAX_DEPTH:
                raise _os_error(errno.ENAMETOOLONG, self._path)
            if stat.S_ISLNK(os.fstat(self.opened[-1]).st_mode):
                links += 1
                if links > MAX_LINKS:
                    raise _os_error(errno.ELOOP, self._path)
                self._follow_link(os.readlink("", dir_fd=self.opened[-1]))

    def back_to(self, depth: int) -> None:
        """Close the descriptors of the deepest directories until only `depth` remain open."""
        while len(self.opened) > depth:
            os.close(self.opened.pop())

    def _follow_link(self, target: str) -> None:
        """Continue at the target of the symbolic link that was just opened."""
        self.back_to(len(self.opened) - 1)
        if target.startswith("/"):
            root = next((root for root in self._roots if f"{target}/".startswith(root)), None)
            if root is None:
                raise PathEscapes(self._path)
            self.back_to(1)
            target = target[len(root) :]
        self._parts += target.split("/")[::-1]

    def _open(self, name: str) -> int:
        try:
            return os.open(name, OPEN_PATH_FLAGS, dir_fd=self.opened[-1])
        except FileNotFoundError:
            if not self._create:
                raise
        os.mkdir(name, 0o700, dir_fd=self.opened[-1])
        created = os.open(name, OPEN_DIRECTORY_FLAGS, dir_fd=self.opened[-1])
        root_stat = os.fstat(self.opened[0])
        # A file server may deny these calls to root (root_squash) or may not support owners (SMB).
        with contextlib.suppress(PermissionError):
            os.fchown(created, root_stat.st_uid, root_stat.st_gid)
        with contextlib.suppress(PermissionError):
            os.fchmod(created, stat.S_IMODE(root_stat.st_mode))
        return created


def _os_error(code: int, path: str) -> OSError:
    return OSError(code, os.strerror(code), path)


def open_regular(descriptor: int) -> int:
    """Reopen an O_PATH descriptor for reading. Raise OSError if it is not a regular file."""
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        raise OSError(errno.EINVAL, "not a regular file")
    return os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)


def read_beneath(folder: Path, path: str, *, limit: int) -> bytes:
    """Read the beginning of a regular file inside `folder`.

    Args:
        folder: The base directory that the path must not leave.
        path: The untrusted path, relative to `folder`.
        limit: The maximum number of bytes to read.

    Raises:
        PathEscapes: The path leads outside `folder`.
        OSError: The file cannot be read or is not a regular file.
    """
    with (
        closing_descriptor(open_beneath(folder, path)) as descriptor,
        open(open_regular(descriptor), "rb") as file,
    ):
        return file.read(limit)


@dataclass(frozen=True, slots=True)
class Found:
    """A file or directory that `walk_beneath` found.

    `parent` is a descriptor of its directory, which is valid only until the next entry is requested.
    """

    parent: int
    name: str
    about: os.stat_result

    def open(self) -> int:
        """Return an O_PATH descriptor for this entry, without following a symbolic link."""
        return os.open(self.name, OPEN_PATH_FLAGS, dir_fd=self.parent)


def walk_beneath(folder: Path) -> Generator[Found, None, None]:
    """Yield every file and directory below `folder`, without crossing file systems.

    A directory is yielded before its contents. The number of open descriptors does not grow with the depth of
    the tree. Entries that are deleted or moved during the walk may be skipped.

    Raises:
        OSError: `folder` itself cannot be read.
    """
    root = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    device = os.fstat(root).st_dev
    current = os.dup(root)
    above: list[_Level] = []
    try:
        names = yield from _entries(current, device)
        while True:
            while names:
                name = names.pop()
                try:
                    below = os.open(name, OPEN_DIRECTORY_FLAGS, dir_fd=current)
                except OSError:
                    continue
                above.append(_Level(name, _identity(current), names))
                os.close(current)
                current = below
                names = yield from _entries(current, device)
            if not above:
                return
            level = above.pop()
            current = _climb(current, level, root, above)
            names = level.folders
    finally:
        os.close(current)
        os.close(root)


@dataclass(frozen=True, slots=True)
class _Level:
    name: str
    """The name of the subdirectory that the walk entered."""
    parent: tuple[int, int]
    folders: list[str]
    """The subdirectories of the parent that remain to be visited."""


def _identity(descriptor: int) -> tuple[int, int]:
    info = os.fstat(descriptor)
    return info.st_dev, info.st_ino


def _entries(current: int, device: int) -> Generator[Found, None, list[str]]:
    """Yield the entries of a directory, and return the names of its subdirectories."""
    folders = []
    try:
        with os.scandir(current) as entries:
            for entry in entries:
                try:
                    info = os.lstat(entry.name, dir_fd=current)  # `wide_stat` does not cover entry.stat.
                except OSError:
                    continue
                if info.st_dev != device:
                    continue
                if stat.S_ISDIR(info.st_mode):
                    folders.append(entry.name)
                yield Found(current, entry.name, info)
    except OSError:
        pass
    return folders


def _climb(current: int, level: _Level, root: int, above: list[_Level]) -> int:
    """Close the directory descriptor `current`, and open the parent directory.

    If `current` was moved during the walk, the original parent is reopened by its path from `root`.
    """
    up = os.open("..", OPEN_DIRECTORY_FLAGS, dir_fd=current)
    os.close(current)
    if _identity(up) == level.parent:
        return up
    os.close(up)
    up = os.dup(root)
    for name in (each.name for each in above):
        try:
            below = os.open(name, OPEN_DIRECTORY_FLAGS, dir_fd=up)
        except OSError:
            break
        os.close(up)
        up = below
    return up


def remove_tree(folder: Path) -> None:
    """Remove a directory tree, after unmounting everything that is mounted below it.

    Symbolic links are not followed. A large tree is removed with rm(1), which needs little memory regardless
    of the depth and the number of files.

    Raises:
        OSError: The tree cannot be removed.
    """
    unmount_below(folder)
    with contextlib.closing(walk_beneath(folder)) as found:
        small = len(tuple(itertools.islice(found, SMALL_TREE))) < SMALL_TREE
    if small:
        try:
            shutil.rmtree(folder)
        except OSError as error:
            # With a 32-bit time_t, only rm can enter a directory whose date is after 2038.
            if error.errno != errno.EOVERFLOW:
                raise
        else:
            return
    command = ("rm", "-rf", "--", str(folder))
    with subprocess.Popen(command, stderr=subprocess.PIPE) as process:  # noqa: S603 - no shell
        assert process.stderr is not None
        first = process.stderr.readline(MAX_ERROR_BYTES)
        while process.stderr.read(MAX_ERROR_BYTES):
            pass
    if process.returncode:
        raise OSError(errno.ENOTEMPTY, first.decode(errors="replace").strip() or "rm failed", str(folder))


def remove_path(path: Path) -> None:
    """Remove a tree, a file or a symbolic link if it exists. Raise OSError if that fails."""
    if path.is_dir() and not path.is_symlink():
        remove_tree(path)
    else:
        path.unlink(missing_ok=True)
