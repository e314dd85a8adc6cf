"""
Files below a folder in which others may rename, replace and link meanwhile: what openat2(2) calls RESOLVE_BENEATH.

A path is opened part by part, each in the open folder before it, and links are followed here rather than by
the kernel. So whatever is opened was below the folder at that moment, and the open descriptor stays with it.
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

from edgekube.lib.filesystem.mounts import unmount_below

MAX_LINKS = 40
"""Symbolic links followed for one path, as the kernel does (path_resolution(7))."""
MAX_DEPTH = 256
"""Folders that a path may lead down: each is held open."""
SMALL_TREE = 300
"""Files and folders that Python may remove by itself, which holds a folder open for each level."""
LONGEST_ERROR = 4096
FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_NONBLOCK | os.O_CLOEXEC
ANYTHING = os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC


class PathEscapes(OSError):
    """A path leads out of its folder."""

    def __init__(self, path: str) -> None:
        super().__init__(errno.EXDEV, "the path leads out of its folder", path)


def open_beneath(folder: Path, path: str, *, make: bool = False) -> int:
    """
    Return an O_PATH descriptor of what `path` leads to below `folder`; no pipe or device is touched by that.

    `make`: make folders that are missing, with the owner and mode of `folder`. Raises OSError, PathEscapes.
    """
    if "\0" in path:
        raise _refusal(errno.EINVAL, path)
    way = _Way(folder, path, make=make)
    try:
        way.follow()
        return way.opened.pop()
    finally:
        way.back_to(0)


class _Way:
    """A path that is being followed: `opened` are the folders from the root down to where it has led."""

    def __init__(self, folder: Path, path: str, *, make: bool) -> None:
        self._path = path
        self._make = make
        self._roots = tuple(f"{str(root).rstrip('/')}/" for root in (folder, folder.resolve()))
        self._parts = path.split("/")[::-1]
        self.opened = [os.open(folder, os.O_PATH | os.O_CLOEXEC)]

    def follow(self) -> None:
        """Go to the path's end."""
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
                raise _refusal(errno.ENAMETOOLONG, self._path)
            if stat.S_ISLNK(os.fstat(self.opened[-1]).st_mode):
                links += 1
                if links > MAX_LINKS:
                    raise _refusal(errno.ELOOP, self._path)
                self._turn(os.readlink("", dir_fd=self.opened[-1]))

    def back_to(self, depth: int) -> None:
        """Close the folders below that depth."""
        while len(self.opened) > depth:
            os.close(self.opened.pop())

    def _turn(self, target: str) -> None:
        """Go on to where the link leads that was opened last."""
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
            return os.open(name, ANYTHING, dir_fd=self.opened[-1])
        except FileNotFoundError:
            if not self._make:
                raise
        os.mkdir(name, 0o700, dir_fd=self.opened[-1])
        made = os.open(name, FOLDER, dir_fd=self.opened[-1])
        like = os.fstat(self.opened[0])
        # File servers refuse these to root (root_squash), or know no owners (SMB).
        with contextlib.suppress(PermissionError):
            os.fchown(made, like.st_uid, like.st_gid)
        with contextlib.suppress(PermissionError):
            os.fchmod(made, stat.S_IMODE(like.st_mode))
        return made


def _refusal(code: int, path: str) -> OSError:
    return OSError(code, os.strerror(code), path)


def open_regular(descriptor: int) -> int:
    """Return a readable descriptor of the regular file behind an O_PATH descriptor; raises OSError for anything else."""
    if not stat.S_ISREG(os.fstat(descriptor).st_mode):
        raise OSError(errno.EINVAL, "not a regular file")
    return os.open(f"/proc/self/fd/{descriptor}", os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC)


def read_beneath(folder: Path, path: str, *, limit: int) -> bytes:
    """Return the first `limit` bytes of a regular file below `folder`; raises OSError, PathEscapes."""
    descriptor = open_beneath(folder, path)
    try:
        with open(open_regular(descriptor), "rb") as file:
            return file.read(limit)
    finally:
        os.close(descriptor)


@dataclass(frozen=True, slots=True)
class Found:
    """A file or folder in a tree; `parent` is the open folder it is in, good until the next one is asked for."""

    parent: int
    name: str
    about: os.stat_result

    def open(self) -> int:
        """Return an O_PATH descriptor of it, never of what a link leads to; raises OSError."""
        return os.open(self.name, ANYTHING, dir_fd=self.parent)


def walk_beneath(folder: Path) -> Generator[Found, None, None]:
    """
    Yield everything below `folder` on its file system, folders before what is in them.

    One folder is open at a time, however deep the tree is. What vanishes or moves meanwhile may be left out.
    Raises OSError when `folder` itself cannot be read.
    """
    root = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    device = os.fstat(root).st_dev
    here = os.dup(root)
    above: list[_Level] = []
    try:
        names = yield from _entries(here, device)
        while True:
            while names:
                name = names.pop()
                try:
                    below = os.open(name, FOLDER, dir_fd=here)
                except OSError:
                    continue
                above.append(_Level(name, _identity(here), names))
                os.close(here)
                here = below
                names = yield from _entries(here, device)
            if not above:
                return
            level = above.pop()
            here = _climb(here, level, root, above)
            names = level.folders
    finally:
        os.close(here)
        os.close(root)


@dataclass(frozen=True, slots=True)
class _Level:
    name: str
    """Of the folder gone down into."""
    parent: tuple[int, int]
    folders: list[str]
    """What is still to be visited in the parent."""


def _identity(descriptor: int) -> tuple[int, int]:
    about = os.fstat(descriptor)
    return about.st_dev, about.st_ino


def _entries(here: int, device: int) -> Generator[Found, None, list[str]]:
    """Yield what is in a folder; return the names of its folders."""
    folders = []
    try:
        with os.scandir(here) as entries:
            for entry in entries:
                try:
                    about = entry.stat(follow_symlinks=False)
                except OSError:
                    continue
                if about.st_dev != device:
                    continue
                if stat.S_ISDIR(about.st_mode):
                    folders.append(entry.name)
                yield Found(here, entry.name, about)
    except OSError:
        pass
    return folders


def _climb(here: int, level: _Level, root: int, above: list[_Level]) -> int:
    """Return the parent; when `here` was moved elsewhere, what is now where the parent was."""
    up = os.open("..", FOLDER, dir_fd=here)
    os.close(here)
    if _identity(up) == level.parent:
        return up
    os.close(up)
    up = os.dup(root)
    for name in (each.name for each in above):
        try:
            below = os.open(name, FOLDER, dir_fd=up)
        except OSError:
            break
        os.close(up)
        up = below
    return up


def remove_tree(folder: Path) -> None:
    """
    Remove a folder with all that is in it, but nothing of what is mounted below it. Raises OSError.

    A large tree is left to rm(1), which needs little memory however deep it is and however many files there
    are. Neither follows links.
    """
    unmount_below(folder)
    with contextlib.closing(walk_beneath(folder)) as found:
        small = len(tuple(itertools.islice(found, SMALL_TREE))) < SMALL_TREE
    if small:
        shutil.rmtree(folder)
        return
    command = ("rm", "-rf", "--", str(folder))
    with subprocess.Popen(command, stderr=subprocess.PIPE) as process:  # noqa: S603 - no shell
        assert process.stderr is not None
        first = process.stderr.readline(LONGEST_ERROR)
        while process.stderr.read(LONGEST_ERROR):
            pass
    if process.returncode:
        raise OSError(errno.ENOTEMPTY, first.decode(errors="replace").strip() or "rm failed", str(folder))
