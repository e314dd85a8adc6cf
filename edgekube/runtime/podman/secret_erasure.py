"""Overwrites the configuration of removed containers in podman's files, because it can contain Secrets.

Podman's database is BoltDB (up to version 4.7) or SQLite. BoltDB never overwrites a page. Each change writes
new pages and puts the old ones on a free list with their contents intact. For the file format, see page.go
and db.go in https://github.com/etcd-io/bbolt.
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

from edgekube.lib.filesystem.files import ERASING_SUFFIX, erase, erase_leftovers
from edgekube.runtime.base import SECRETS_LABEL

log = logging.getLogger(__name__)

PAGE = struct.Struct("<QHHI")
"""The BoltDB page header: ID, flags, count and overflow."""
META = struct.Struct("<IIIIQQQQQQ")
"""The BoltDB meta page: magic, version, page size, flags, root page, root sequence, free list page, end page,
transaction ID and checksum.
"""
MAGIC = 0xED0CDAED
FREE_LIST = 0x10
COUNT_OVERFLOW = 0xFFFF
"""A free list with this count stores its real length in its first element."""
FNV_OFFSET = 0xCBF29CE484222325
FNV_PRIME = 0x100000001B3
LOCK_TIMEOUT_SECONDS = 10.0
FOLDER = "edgekube-removed"
"""The subdirectory of podman's storage that holds the configuration files of containers being removed."""


class RemovedContainers:
    """Erases the data that podman leaves behind when it removes a container that uses Secrets.

    Such containers have the label `SECRETS_LABEL`. `storage` is podman's storage directory. If it is None,
    nothing is erased.
    """

    def __init__(self, storage: Path | None) -> None:
        self._storage = storage
        self._containers_with_secrets: set[str] = set()
        self._started = False

    def note(self, container: str, labels: Mapping[str, str]) -> None:
        """Register an existing container, so that its data is erased when it is removed.

        Only containers whose labels show that they use Secrets are erased.
        """
        if SECRETS_LABEL in labels:
            self._containers_with_secrets.add(container)

    @asynccontextmanager
    async def removing(self, container: str) -> AsyncIterator[None]:
        """Erase a container's data after the `with` block, in which podman must remove the container.

        A failure to overwrite the data is logged and not raised.
        """
        if self._storage is None or container not in self._containers_with_secrets:
            yield
            return
        link = await asyncio.to_thread(self._link_config, self._storage, container)
        try:
            yield
        finally:
            await asyncio.to_thread(self._erase, self._storage, link)
        self._containers_with_secrets.discard(container)

    def _link_config(self, storage: Path, container: str) -> Path | None:
        """Hard-link a container's config.json, so that it can be overwritten after podman deletes it.

        Return the path of the link, or None if it could not be created.
        """
        configuration = storage / "overlay-containers" / container / "userdata" / "config.json"
        link = storage / FOLDER / f"{container}{ERASING_SUFFIX}"
        try:
            link.parent.mkdir(exist_ok=True, mode=0o700)
            if not self._started:
                erase_leftovers(link.parent)
                self._started = True
            link.unlink(missing_ok=True)
            link.hardlink_to(configuration)
        except OSError as error:
            log.info("%s: %s", configuration, error.strerror)
            return None
        return link

    @staticmethod
    def _erase(storage: Path, link: Path | None) -> None:
        try:
            if link is not None:
                # If podman did not remove the container, this only deletes the extra link.
                erase(link)
            for path, erase_free in DATABASES.items():
                if (storage / path).exists():
                    erase_free(storage / path)
        except OSError as error:
            log.warning("Secrets of removed containers may be left in %s: %s", storage, error)


def erase_bolt(path: Path) -> int:
    """Overwrite the nonempty free pages of a BoltDB file, and return the number of bytes written."""
    with path.open("r+b", buffering=0) as file:
        _lock(file.fileno())
        size = os.fstat(file.fileno()).st_size
        written = 0
        page_size, pages = _free_pages(file.fileno())
        empty = bytes(page_size)
        for page in pages:
            offset = page * page_size
            if offset < size and os.pread(file.fileno(), page_size, offset) != empty:
                written += os.pwrite(file.fileno(), empty, offset)
        if written:
            os.fsync(file.fileno())
        return written


def erase_sqlite(path: Path) -> int:
    """Rewrite a SQLite database without its free pages.

    Returns:
        The new file size in bytes, or 0 if there were no free pages.

    Raises:
        OSError: The database could not be rewritten.
    """
    import sqlite3  # noqa: PLC0415 - costs 1 MiB, and most nodes never need it

    try:
        with closing(sqlite3.connect(path, timeout=LOCK_TIMEOUT_SECONDS, isolation_level=None)) as connection:
            if not connection.execute("PRAGMA freelist_count").fetchone()[0]:
                return 0
            connection.execute("PRAGMA secure_delete = ON")
            connection.execute("VACUUM")
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)")
    except sqlite3.Error as error:
        raise OSError(f"{path}: {error}") from error
    return path.stat().st_size


def _lock(file: int) -> None:
    """Take the file lock that podman holds during each change. Raise OSError on timeout."""
    deadline = time.monotonic() + LOCK_TIMEOUT_SECONDS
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
    """Return the page size and the free page numbers of a BoltDB file.

    The list of pages is empty if the file has an unexpected format.
    """
    metas = sorted(_read_meta_pages(file), reverse=True)
    if not metas:
        return 0, []
    _, page_size, free_list, end = metas[0]
    if free_list >= end:
        return page_size, []  # The free list is not stored on disk (NoFreelistSync).
    number, flags, count, overflow = PAGE.unpack(os.pread(file, PAGE.size, free_list * page_size))
    if number != free_list or not flags & FREE_LIST:
        return page_size, []
    body = os.pread(file, (overflow + 1) * page_size, free_list * page_size)[PAGE.size :]
    start = 0
    if count == COUNT_OVERFLOW:
        (count,) = struct.unpack_from("<Q", body)
        start = 1
    pages = struct.unpack_from(f"<{start + count}Q", body)[start:]
    return page_size, [page for page in pages if 1 < page < end]


def _read_meta_pages(file: int) -> Iterator[tuple[int, int, int, int]]:
    """Yield the fields of each valid meta page (file header) of a BoltDB database.

    Each tuple is (transaction ID, page size, free list page, end page).
    """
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
"""The function that erases each database, keyed by the database's path in podman's storage."""


def _fnv1a(data: bytes) -> int:
    found = FNV_OFFSET
    for byte in data:
        found = (found ^ byte) * FNV_PRIME & 0xFFFFFFFFFFFFFFFF
    return found
