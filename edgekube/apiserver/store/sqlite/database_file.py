"""Locates and locks the file of a SQLite store, so that only one process uses it at a time."""

import fcntl
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import unquote, urlsplit

from edgekube.apiserver.store.base import StoreUnavailable

WAL_SUFFIX = "-wal"
REVISION_SUFFIX = "-revision"


def sibling(path: Path, suffix: str) -> Path:
    """Return the path of the file whose name is that of the database `path` followed by `suffix`."""
    return path.with_name(path.name + suffix)


def remove_logs(path: Path) -> None:
    """Delete the write-ahead log, its index and the rollback journal of a database."""
    for suffix in (WAL_SUFFIX, "-shm", "-journal"):
        sibling(path, suffix).unlink(missing_ok=True)


def path_of(url: str) -> Path:
    """Return the file path in a `sqlite:///path` URL. Raise StoreUnavailable if the URL is invalid."""
    parts = urlsplit(url)
    if parts.netloc or not parts.path.strip("/"):
        raise StoreUnavailable(f"{url}: the URL must have the form sqlite:///path/of/the/file")
    # An absolute path after `sqlite:///` starts with two slashes, which pathlib would keep.
    return Path(unquote(parts.path).replace("//", "/"))


def lock(path: Path) -> int:
    """Take the store's exclusive lock and return the file descriptor that holds it.

    Raises:
        StoreUnavailable: Another process has the store open, or the lock file cannot be created.
    """
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        handle = os.open(sibling(path, "-lock"), os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    except OSError as error:
        raise StoreUnavailable(f"{path}: {error}") from error
    try:
        fcntl.flock(handle, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        os.close(handle)
        raise StoreUnavailable(f"{path} is in use by another process; stop the server first") from error
    return handle


def check_unused(path: Path) -> None:
    """Raise StoreUnavailable if another process has the store open."""
    os.close(lock(path))


@contextmanager
def locked(path: Path) -> Iterator[None]:
    """Hold the store's lock without opening the store. Raise StoreUnavailable if it is in use."""
    handle = lock(path)
    try:
        yield
    finally:
        os.close(handle)
