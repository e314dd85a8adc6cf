"""
Overwrites what podman's files keep of removed containers: their configuration, with Secrets in its environment.

Podman's database is BoltDB (until 4.7) or SQLite. BoltDB never overwrites a page: each change writes new ones and
puts the old ones on a list of free pages, with their content. Format: https://github.com/etcd-io/bbolt, page.go, db.go.
"""

import asyncio
import fcntl
import logging
import os
import struct
import time
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from contextlib import asynccontextmanager, closing
from pathlib import Path

from edgekube.lib.filesystem.files import ERASING, erase, erase_leftovers
from edgekube.runtime.base import SECRETS_LABEL

log = logging.getLogger(__name__)

PAGE = struct.Struct("<QHHI")
"""Page header: id, flags, count, overflow."""
META = struct.Struct("<IIIIQQQQQQ")
"""Magic, version, page size, flags, root page and its sequence, free list's page, end, transaction, checksum."""
MAGIC = 0xED0CDAED
FREE_LIST = 0x10
MANY = 0xFFFF
"""The count of a free list that has its length in the first number."""
FNV_OFFSET = 0xCBF29CE484222325
FNV_PRIME = 0x100000001B3
BUSY_SECONDS = 10.0
FOLDER = "edgekube-removed"
"""Below podman's storage: configuration files of containers that are being removed."""


class RemovedContainers:
    """Removes the traces of containers with `SECRETS_LABEL`; `storage` is podman's folder, None: it is not known."""

    def __init__(self, storage: Path | None) -> None:
        self._storage = storage
        self._known: set[str] = set()
        self._started = False

    def note(self, container: str, labels: Mapping[str, str]) -> None:
        """Learn of a container that is there."""
        if SECRETS_LABEL in labels:
            self._known.add(container)

    @asynccontextmanager
    async def removing(self, container: str) -> AsyncIterator[None]:
        """Let podman remove a container inside of this context; what cannot be overwritten is logged."""
        if self._storage is None or container not in self._known:
            yield
            return
        held = await asyncio.to_thread(self._hold, self._storage, container)
        try:
            yield
        finally:
            await asyncio.to_thread(self._erase, self._storage, held)
        self._known.discard(container)

    def _hold(self, storage: Path, container: str) -> Path | None:
        """Give its configuration file a second name, so that podman's removal does not leave the blocks."""
        configuration = storage / "overlay-containers" / container / "userdata" / "config.json"
        held = storage / FOLDER / f"{container}{ERASING}"
        try:
            held.parent.mkdir(exist_ok=True, mode=0o700)
            if not self._started:
                erase_leftovers(held.parent)
                self._started = True
            held.unlink(missing_ok=True)
            held.hardlink_to(configuration)
        except OSError as error:
            log.info("%s: %s", configuration, error.strerror)
            return None
        return held

    @staticmethod
    def _erase(storage: Path, held: Path | None) -> None:
        try:
            if held is not None:
                # Only the second name goes, should podman not have removed the container.
                erase(held)
            for path, erase_free in DATABASES.items():
                if (storage / path).exists():
                    erase_free(storage / path)
        except OSError as error:
            log.warning("Secrets of removed containers may be left in %s: %s", storage, error)


def erase_bolt(path: Path) -> int:
    """Overwrite the free pages of a BoltDB file that are not empty; return how many bytes that were."""
    with path.open("r+b", buffering=0) as file:
        _lock(file.fileno())
        size = os.fstat(file.fileno()).st_size
        written = 0
        page_size, pages = _free_pages(file.fileno())
        empty = bytes(page_size)
        for page in pages:
            place = page * page_size
            if place < size and os.pread(file.fileno(), page_size, place) != empty:
                written += os.pwrite(file.fileno(), empty, place)
        if written:
            os.fsync(file.fileno())
        return written


def erase_sqlite(path: Path) -> int:
    """Write an SQLite database anew without its free pages; return its size. Raises OSError."""
    import sqlite3  # noqa: PLC0415 - 1 MiB that most nodes never need

    try:
        with closing(sqlite3.connect(path, timeout=BUSY_SECONDS, isolation_level=None)) as connection:
            if not connection.execute("PRAGMA freelist_count").fetchone()[0]:
                return 0
            connection.execute("PRAGMA secure_delete = ON")
            connection.execute("VACUUM")
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    except sqlite3.Error as error:
        raise OSError(f"{path}: {error}") from error
    return path.stat().st_size


def _lock(file: int) -> None:
    """Take the lock that podman holds while it has the file open, which is for each change; raises OSError."""
    deadline = time.monotonic() + BUSY_SECONDS
    while True:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.01)
        else:
            return


def _free_pages(file: int) -> tuple[int, list[int]]:
    """Return the page size and the numbers of the free pages; none if the file is not as expected."""
    metas = sorted(_metas(file), reverse=True)
    if not metas:
        return 0, []
    _, page_size, free_list, end = metas[0]
    if free_list >= end:
        return page_size, []  # Kept in memory only (NoFreelistSync).
    number, flags, count, overflow = PAGE.unpack(os.pread(file, PAGE.size, free_list * page_size))
    if number != free_list or not flags & FREE_LIST:
        return page_size, []
    body = os.pread(file, (overflow + 1) * page_size, free_list * page_size)[PAGE.size :]
    start = 0
    if count == MANY:
        (count,) = struct.unpack_from("<Q", body)
        start = 1
    pages = struct.unpack_from(f"<{start + count}Q", body)[start:]
    return page_size, [page for page in pages if 1 < page < end]


def _metas(file: int) -> Iterator[tuple[int, int, int, int]]:
    """Yield transaction, page size, free list and end of the meta pages that are whole."""
    page_size = 4096
    for number in range(2):
        data = os.pread(file, META.size, number * page_size + PAGE.size)
        if len(data) < META.size:
            return
        magic, _version, size, _flags, _root, _sequence, free_list, end, transaction, checksum = META.unpack(
            data
        )
        if magic == MAGIC and checksum == _fnv1a(data[:-8]):
            page_size = size
            yield transaction, size, free_list, end


DATABASES: Mapping[str, Callable[[Path], int]] = {
    "libpod/bolt_state.db": erase_bolt,
    "db.sql": erase_sqlite,
    "libpod/db.sql": erase_sqlite,
}
"""By place in podman's storage."""


def _fnv1a(data: bytes) -> int:
    found = FNV_OFFSET
    for byte in data:
        found = (found ^ byte) * FNV_PRIME & 0xFFFFFFFFFFFFFFFF
    return found
