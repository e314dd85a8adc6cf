"""Backup of a running SQLite store, and restore into a stopped one."""

import os
import sqlite3
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from pathlib import Path

from edgekube.lib.filesystem.files import sync_folder
from edgekube.store.base import Record, RecordPage, StoreError, StoreUnavailable
from edgekube.store.sqlite import rows
from edgekube.store.sqlite.database_file import lock, path_of

REVISION_BUMP = 1_000_000_000
"""
How far revisions jump when a backup is put back: what was given away after the backup was taken must
not happen again (etcdutl's `--bump-revision` recommends the same).
"""


def copy_to(source: sqlite3.Connection, path: Path) -> None:
    """Write what `source` sees to `path`, all or nothing; closes `source`. Raises StoreUnavailable."""
    with closing(source):
        _produce(path, source.backup)


def write_new(path: Path, records: Iterable[Record], revision: int) -> None:
    """Write `records`, as of `revision`, to `path`, all or nothing. Raises StoreUnavailable."""

    def fill(connection: sqlite3.Connection) -> None:
        rows.create(connection)
        connection.execute("BEGIN")
        rows.write(connection, {record.key: record for record in records})
        rows.reserve(connection, revision)
        connection.execute("COMMIT")

    _produce(path, fill)


def restore(url: str, path: Path, *, keep: Path | None = None) -> None:
    """
    Make the store that `url` names out of the backup at `path`.

    A store that is there is kept as the file `keep`; without one, nothing is overwritten. Whatever fails
    leaves the store as it was. Raises StoreError.
    """
    target = path_of(url)
    handle = lock(target)
    new = target.with_name(target.name + ".restoring")
    try:
        if target.exists() and keep is None:
            raise StoreError(f"{target} exists; move it away first")
        with closing(_opened(path)) as source:
            floor = _settled(target) if target.exists() else 0
            _produce(new, lambda connection: _bumped(source, connection, floor))
        if keep is not None and target.exists():
            _keep(target, keep)
        _remove_logs(target)
        _settle(new, target)
    except (OSError, sqlite3.Error) as error:
        raise StoreUnavailable(f"{path}: {error}") from error
    finally:
        with suppress(OSError):
            new.unlink(missing_ok=True)
        os.close(handle)


def read(path: Path, key: str) -> bytes | None:
    """Return a key's value in a backup, or in a store that nobody has open; None: no such key. Raises StoreError."""
    try:
        with closing(_opened(path)) as connection:
            record = rows.read(connection, key)
    except sqlite3.Error as error:
        raise StoreUnavailable(f"{path}: {error}") from error
    return record.value if record else None


def read_all(path: Path) -> RecordPage:
    """Return all records of a store that nobody has open, at a revision above all it gave away. Raises StoreError."""
    try:
        with closing(_opened(path)) as connection:
            return RecordPage(
                rows.read_range(connection, "", after="", limit=0), rows.reserved(connection) + 1
            )
    except sqlite3.Error as error:
        raise StoreUnavailable(f"{path}: {error}") from error


def bump(path: Path, target: Path) -> None:
    """Make `target`, whose lock the caller holds, a copy of a backup with its revisions far ahead. Raises StoreError."""
    _remove_logs(target)
    with closing(_opened(path)) as source:
        _produce(target, lambda connection: _bumped(source, connection, 0))


def _settled(target: Path) -> int:
    """Bring a store's log into its file; return the revision up to which it gave some away, 0 of a damaged one."""
    try:
        with closing(rows.plain(target)) as connection:
            connection.execute("PRAGMA journal_mode = DELETE")
            return rows.reserved(connection)
    except sqlite3.DatabaseError:
        return 0


def _keep(target: Path, keep: Path) -> None:
    """Give the store's file a second name, which replaces what had it; a damaged store's log goes with it."""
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


def _bumped(source: sqlite3.Connection, target: sqlite3.Connection, floor: int) -> None:
    source.backup(target)
    rows.reserve(target, max(rows.reserved(target), floor) + REVISION_BUMP)


def _opened(path: Path) -> sqlite3.Connection:
    """Open a backup and see that it is whole."""
    if not path.is_file():
        raise StoreError(f"{path}: no such file")
    connection = rows.plain(path)
    try:
        rows.check_layout(connection, path)
        verdict = connection.execute("PRAGMA quick_check").fetchone()[0]
    except BaseException:
        connection.close()
        raise
    if verdict != "ok":
        connection.close()
        raise StoreError(f"{path} is damaged: {verdict}")
    return connection


def _produce(path: Path, fill: Callable[[sqlite3.Connection], None]) -> None:
    """Make a file beside `path` and move it there when it is whole."""
    partial = path.with_name(path.name + ".partial")
    try:
        partial.unlink(missing_ok=True)
        os.close(os.open(partial, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
        with closing(rows.plain(partial)) as connection:
            connection.execute(f"PRAGMA page_size = {rows.PAGE_SIZE}")
            fill(connection)
            # One plain file, whole without any log beside it.
            connection.execute("PRAGMA journal_mode = DELETE")
        _settle(partial, path)
    except (OSError, sqlite3.Error) as error:
        with suppress(OSError):
            partial.unlink(missing_ok=True)
        raise StoreUnavailable(f"{path}: {error}") from error


def _settle(partial: Path, path: Path) -> None:
    """Bring a finished file to flash under its name."""
    with partial.open("rb") as file:
        os.fsync(file.fileno())
    partial.replace(path)
    sync_folder(path.parent)
