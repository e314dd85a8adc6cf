"""Backs up a running SQLite store, and restores a backup into a stopped one."""

import os
import sqlite3
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from pathlib import Path

from edgekube.lib.filesystem.files import sync_folder
from edgekube.store.base import Record, RecordPage, StoreError, StoreUnavailable
from edgekube.store.sqlite import schema
from edgekube.store.sqlite.database_file import lock, path_of

REVISION_BUMP = 1_000_000_000
"""The amount by which revisions jump when a backup is restored.

Revisions that were assigned after the backup was taken must not be reused. etcdutl recommends the same value
for `--bump-revision`.
"""


def copy_to(source: sqlite3.Connection, path: Path) -> None:
    """Atomically copy the database of the connection `source` to `path`, and close `source`.

    Raises:
        StoreUnavailable: The file could not be written.
    """
    with closing(source):
        _create_atomically(path, source.backup)


def write_new(path: Path, records: Iterable[Record], revision: int) -> None:
    """Create a store file from records atomically.

    Args:
        revision: The revision at which the records were read.

    Raises:
        StoreUnavailable: The file could not be written.
    """

    def fill(connection: sqlite3.Connection) -> None:
        schema.create(connection)
        connection.execute("BEGIN")
        schema.write(connection, {record.key: record for record in records})
        schema.reserve(connection, revision)
        connection.execute("COMMIT")

    _create_atomically(path, fill)


def restore(url: str, path: Path, *, keep: Path | None = None) -> None:
    """Restore a stopped SQLite store from a backup.

    Args:
        url: The URL of the store to restore.
        path: The backup file.
        keep: The file in which to preserve an existing store. If it is None, an existing store is an error.

    Raises:
        StoreError: The restore failed and left the store unchanged.
    """
    target = path_of(url)
    handle = lock(target)
    new = target.with_name(target.name + ".restoring")
    try:
        if target.exists() and keep is None:
            raise StoreError(
                f"cannot restore the backup, because {target} already exists. Move or rename that file first"
            )
        with closing(_open_verified(path)) as source:
            floor = _checkpoint(target) if target.exists() else 0
            _create_atomically(new, lambda connection: _copy_and_bump(source, connection, floor))
        if keep is not None and target.exists():
            _preserve(target, keep)
        _remove_logs(target)
        _sync_and_rename(new, target)
    except (OSError, sqlite3.Error) as error:
        raise StoreUnavailable(f"{path}: {error}") from error
    finally:
        with suppress(OSError):
            new.unlink(missing_ok=True)
        os.close(handle)


def read(path: Path, key: str) -> bytes | None:
    """Read one key from a backup or a closed store. Return None if the key does not exist.

    Raises:
        StoreError: The file is missing, damaged or not a store.
    """
    try:
        with closing(_open_verified(path)) as connection:
            record = schema.read(connection, key)
    except sqlite3.Error as error:
        raise StoreUnavailable(f"{path}: {error}") from error
    return record.value if record else None


def read_all(path: Path) -> RecordPage:
    """Return all records of a store file that is not in use.

    The revision of the result is higher than any revision that the store has assigned.

    Raises:
        StoreError: The file is missing, damaged or not a store.
    """
    try:
        with closing(_open_verified(path)) as connection:
            return RecordPage(
                schema.read_range(connection, "", after="", limit=0), schema.reserved(connection) + 1
            )
    except sqlite3.Error as error:
        raise StoreUnavailable(f"{path}: {error}") from error


def bump(path: Path, target: Path) -> None:
    """Copy a backup to `target` and advance its revisions by REVISION_BUMP.

    The caller must hold the lock of `target`.

    Raises:
        StoreError: The backup is unusable, or the copy failed.
    """
    _remove_logs(target)
    with closing(_open_verified(path)) as source:
        _create_atomically(target, lambda connection: _copy_and_bump(source, connection, 0))


def _checkpoint(target: Path) -> int:
    """Merge a store's write-ahead log into its database file.

    Return the highest revision that the store may have assigned, or 0 if the file is damaged.
    """
    try:
        with closing(schema.open_connection(target)) as connection:
            connection.execute("PRAGMA journal_mode = DELETE")
            return schema.reserved(connection)
    except sqlite3.DatabaseError:
        return 0


def _preserve(target: Path, keep: Path) -> None:
    """Keep the database file `target` under the name `keep` by creating a hard link.

    An existing file `keep` is replaced. If a damaged store has left a write-ahead log, that log is moved next
    to `keep`.
    """
    for suffix in ("-wal", "-shm"):
        keep.with_name(keep.name + suffix).unlink(missing_ok=True)
        log = target.with_name(target.name + suffix)
        if log.exists():
            log.replace(keep.with_name(keep.name + suffix))
    linked = keep.with_name(keep.name + ".new")
    linked.unlink(missing_ok=True)
    linked.hardlink_to(target)
    linked.replace(keep)


def _remove_logs(target: Path) -> None:
    for suffix in ("-wal", "-shm"):
        target.with_name(target.name + suffix).unlink(missing_ok=True)


def _copy_and_bump(source: sqlite3.Connection, target: sqlite3.Connection, floor: int) -> None:
    source.backup(target)
    schema.reserve(target, max(schema.reserved(target), floor) + REVISION_BUMP)


def _open_verified(path: Path) -> sqlite3.Connection:
    """Open a backup and verify its integrity."""
    if not path.is_file():
        raise StoreError(f"cannot open the backup {path}: no such file")
    connection = schema.open_connection(path)
    try:
        schema.check_layout(connection, path)
        verdict = connection.execute("PRAGMA quick_check").fetchone()[0]
    except BaseException:
        connection.close()
        raise
    if verdict != "ok":
        connection.close()
        raise StoreError(f"{path} is damaged: {verdict}")
    return connection


def _create_atomically(path: Path, fill: Callable[[sqlite3.Connection], None]) -> None:
    """Build a database in a temporary file, and rename it to `path` when it is complete."""
    partial = path.with_name(path.name + ".partial")
    try:
        partial.unlink(missing_ok=True)
        os.close(os.open(partial, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
        with closing(schema.open_connection(partial)) as connection:
            connection.execute(f"PRAGMA page_size = {schema.PAGE_SIZE}")
            fill(connection)
            # Make the result a single file that needs no WAL.
            connection.execute("PRAGMA journal_mode = DELETE")
        _sync_and_rename(partial, path)
    except (OSError, sqlite3.Error) as error:
        with suppress(OSError):
            partial.unlink(missing_ok=True)
        raise StoreUnavailable(f"{path}: {error}") from error


def _sync_and_rename(partial: Path, path: Path) -> None:
    """Sync a finished file to disk and rename it to its final name."""
    with partial.open("rb") as file:
        os.fsync(file.fileno())
    partial.replace(path)
    sync_folder(path.parent)
