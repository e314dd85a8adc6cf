"""Computes a checksum of the files in an unpacked image layer.

The layer's digest cannot be used instead, because it describes a tar file. Some valid tar files, such as
those with sparse files or repeated names, cannot be rebuilt from the unpacked files. Comparing with the
digest would therefore discard intact images.
"""

import errno
import hashlib
import os
import stat
import threading
import zlib
from collections.abc import Iterator
from pathlib import Path

from edgekube.lib.filesystem.files import closing_descriptor

CHUNK_BYTES = 1 << 18
CHECKSUM_BYTES = 8
MAX_CACHED_LINKS = 20_000
READ_FLAGS = os.O_RDONLY | os.O_NOFOLLOW | os.O_NOATIME | os.O_CLOEXEC
"""O_NOATIME avoids a write to the disk for each file that is read."""


def layer_checksum(folder: Path, stop: threading.Event | None = None) -> str:
    """Return a checksum of the names, types, owners, permissions and contents of all files below `folder`.

    It does not depend on timestamps, inode numbers or the order of directory entries.

    Raises:
        InterruptedError: `stop` was set.
        OSError: A file or directory cannot be read.
    """
    total = 0
    linked: dict[int, int] = {}
    with closing_descriptor(os.open(folder, READ_FLAGS | os.O_DIRECTORY)) as root:
        for path, about in _entries(root):
            content: int | str = about.st_rdev
            if stat.S_ISLNK(about.st_mode):
                content = os.readlink(path, dir_fd=root)
            elif about.st_ino in linked:
                content = linked[about.st_ino]
            elif stat.S_ISREG(about.st_mode):
                content = _crc32(root, path, stop=stop)
                if about.st_nlink > 1:
                    if len(linked) >= MAX_CACHED_LINKS:
                        linked.clear()
                    linked[about.st_ino] = content
            size = about.st_size if stat.S_ISREG(about.st_mode) else 0
            text = f"{path}\0{about.st_mode} {about.st_uid} {about.st_gid} {size} {content}"
            total ^= int.from_bytes(hashlib.blake2b(os.fsencode(text), digest_size=CHECKSUM_BYTES).digest())
    return f"{total:x}"


def _entries(root: int) -> Iterator[tuple[str, os.stat_result]]:
    """Yield the relative path and the status of everything below a directory.

    `walk_beneath` is not used, because it skips entries after an error. A temporary error would then look
    like damage.
    """
    # Siblings share their parent's path, so that an image cannot exhaust the memory with long paths.
    folders = [("", ".")]
    while folders:
        folder = "".join(folders.pop())
        prefix = f"{folder}/"
        for name in _names(root, folder):
            path = prefix + name
            try:
                about = os.lstat(path, dir_fd=root)
            except OSError as error:
                if error.errno == errno.ENAMETOOLONG:
                    continue
                raise
            if stat.S_ISDIR(about.st_mode):
                folders.append((prefix, name))
            yield path, about


def _names(root: int, folder: str) -> Iterator[str]:
    """Yield the names in a directory one at a time, because an image can have millions of them."""
    with (
        closing_descriptor(os.open(folder, READ_FLAGS | os.O_DIRECTORY, dir_fd=root)) as descriptor,
        os.scandir(descriptor) as entries,
    ):
        yield from (entry.name for entry in entries)


def _crc32(root: int, path: str, *, stop: threading.Event | None) -> int:
    # CRC-32 is used because a Raspberry Pi 4 computes SHA-256 more slowly than it reads from a fast disk.
    crc = 0
    with os.fdopen(os.open(path, READ_FLAGS, dir_fd=root), "rb", buffering=0) as file:
        while chunk := file.read(CHUNK_BYTES):
            if stop is not None and stop.is_set():
                raise InterruptedError(errno.EINTR, "the verification was canceled")
            crc = zlib.crc32(chunk, crc)
    return crc
