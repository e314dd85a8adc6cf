"""Detects changes in a directory tree without reading the contents of its files.

The kernel updates a file's change time (ctime) with each write, and a process cannot set that time. However,
three kinds of writes can follow a stat(2) call without changing its result:

- A write in the same tick of the kernel's clock as the previous one.
- A write(2) call that is in progress, because it sets the time before it copies the data.
- A write through mmap(2) to a page that is already dirty.

`settle` rules these out. Data that is read afterward is current for as long as the file's stamp stays the
same. The exceptions are memory mappings on tmpfs, which never cleans a page, and direct I/O in flight.

Do not store stamps on disk, because a power cut can keep a file's times and lose its data. All functions
block, and raise OSError if the top directory cannot be read.
"""

import contextlib
import ctypes
import hashlib
import os
import stat
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from edgekube.lib.filesystem.beneath import Found, open_regular, walk_beneath
from edgekube.lib.filesystem.files import closing_descriptor, opened_folder
from edgekube.lib.libc import check_result, libc

CLOCK_REALTIME_COARSE = 5
"""The clock from which file systems take their times (clock_gettime(2))."""
SYNC_FILE_RANGE_WRITE_AND_WAIT = 7
SECOND_NS = 10**9


@dataclass(frozen=True, slots=True)
class Entry:
    """A file or directory in a tree."""

    found: Found
    path_hash: int
    """A 64-bit hash of the path within the tree, which is the same in a copy of the tree."""
    stamp: int
    """A 64-bit hash that changes with the entry's path, contents or attributes."""


def entries(folder: Path) -> Iterator[Entry]:
    """Yield `folder` and everything below it, without following symbolic links."""
    with opened_folder(folder) as top:
        yield _entry(Found(top, ".", os.fstat(top)), 0)
    directory_hashes: dict[int, int] = {}
    for found in walk_beneath(folder):
        entry = _entry(found, directory_hashes.get(os.fstat(found.parent).st_ino, 0))
        if stat.S_ISDIR(found.about.st_mode):
            directory_hashes[found.about.st_ino] = entry.path_hash
        yield entry


def settle(entry: Entry) -> int:
    """Ensure that each later write changes an entry's stamp. Call this before requesting the next entry.

    Returns:
        The stamp. If the file cannot be opened or flushed, a random one, so that the file counts as changed.
    """
    _wait_for_next_tick(entry.found.about.st_ctime_ns)
    if stat.S_ISREG(entry.found.about.st_mode):
        try:
            _complete_writes(entry.found)
        except OSError:
            return int.from_bytes(os.urandom(8))
    return entry.stamp


def fingerprint(folder: Path) -> int:
    """Return the value that `has_changed` compares with. Call this before reading the files."""
    return sum(map(settle, entries(folder)))


def has_changed(folder: Path, before: int) -> bool:
    """Return whether anything in a tree has changed since `fingerprint` returned `before`."""
    return sum(entry.stamp for entry in entries(folder)) != before


def _entry(found: Found, parent_hash: int) -> Entry:
    info = found.about
    path_hash = _hash(b"%d/%s" % (parent_hash, os.fsencode(found.name)))
    values = (path_hash, info.st_ino, info.st_size, info.st_mtime_ns, info.st_ctime_ns)
    return Entry(found, path_hash, _hash(b"%d %d %d %d %d" % values))


def _hash(data: bytes) -> int:
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest())


def _wait_for_next_tick(changed_ns: int) -> None:
    # Some file systems store whole seconds. A time far in the future means that the clock was set back.
    next_ns = changed_ns + (1 if changed_ns % SECOND_NS else SECOND_NS)
    while 0 < next_ns - time.clock_gettime_ns(CLOCK_REALTIME_COARSE) <= 2 * SECOND_NS:
        time.sleep(0.001)


def _complete_writes(found: Found) -> None:
    with closing_descriptor(found.open()) as handle:
        file = open_regular(handle)
    try:
        # This takes the inode's lock, which a write in progress holds. It fails if the file has no data.
        with contextlib.suppress(OSError):
            os.lseek(file, 0, os.SEEK_DATA)
        # Writing a page to the disk makes its mappings read-only. The next page fault then updates the time.
        whole_file = (ctypes.c_int64(0), ctypes.c_int64(0))
        check_result(libc().sync_file_range(file, *whole_file, SYNC_FILE_RANGE_WRITE_AND_WAIT))
    finally:
        os.close(file)
