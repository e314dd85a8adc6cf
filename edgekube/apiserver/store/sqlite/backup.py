"""Creates, verifies and restores backups of a SQLite store, and rebuilds a store from its rows."""

import os
import sqlite3
from collections.abc import Callable, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from pathlib import Path

from edgekube.apiserver.store.base import Record, RecordPage, StoreDamaged, StoreError, StoreUnavailable
from edgekube.apiserver.store.checksums import check_undamaged
from edgekube.apiserver.store.sqlite import integrity, schema
from edgekube.apiserver.store.sqlite.database_file import WAL_SUFFIX, locked, path_of, remove_logs, sibling
from edgekube.apiserver.store.sqlite.revision_file import RevisionFile
from edgekube.lib.filesystem.files import SYNC_STEP_BYTES, sync_folder

REVISION_BUMP = 1_000_000_000
"""The amount by which revisions jump when a backup is restored.

Revisions that were assigned after the backup was taken must not be reused. etcdutl recommends the same value
for `--bump-revision`.
"""


def copy_to(source: sqlite3.Connection, path: Path, *, source_path: Path) -> None:
    """Atomically copy the database of the connection `source` to `path`, and close `source`.

    Args:
        source: It needs an open read transaction, or each write to the database restarts the copy.
        source_path: The file that `source` reads, for error messages.

    Raises:
        StoreDamaged: The database is damaged. An existing file at `path` is then left unchanged.
        StoreUnavailable: The file could not be written.
    """

    def fill(connection: sqlite3.Connection) -> None:
        with integrity.translating_errors(source_path):
            pages = SYNC_STEP_BYTES // schema.PAGE_SIZE
            source.backup(connection, pages=pages, progress=lambda *_: _sync(_partial_of(path)))
            integrity.check_rows(connection, source_path)
            _check_structure_and_values(connection, source_path)

    with closing(source):
        _create_atomically(path, fill)


def write_new(path: Path, records: Iterable[Record], revision: int) -> None:
    """Create a store file from records atomically.

    Args:
        revision: The revision at which the records were read.

    Raises:
        StoreUnavailable: The file could not be written.
    """
    paced = _with_syncs(records, _partial_of(path))
    _create_atomically(path, lambda connection: schema.create(connection, paced, revision))


def verify(path: Path) -> int:
    """Verify every row, value and index of a backup or a closed store, without changing the file.

    Returns:
        The revision of the last change that the file contains.

    Raises:
        StoreDamaged: The file is missing, damaged or not a store.
        StoreUnavailable: The file cannot be read for another reason.
    """
    with integrity.open_verified(path) as connection:
        _check_structure_and_values(connection, path)
        return schema.read_state(connection, path).revision


def restore(url: str, path: Path, *, keep: Path | None = None) -> None:
    """Restore a stopped SQLite store from a backup. The store may be damaged or missing.

    A power cut leaves either the previous or the restored state. Revisions continue above those of the backup
    and of the previous state. A damaged value in the backup stays damaged, so call `verify` to reject it.

    Args:
        url: The URL of the store to restore.
        path: The backup file. It must not be the same file as `keep`.
        keep: The file in which to preserve an existing store. If it is None, an existing store is an error.

    Raises:
        StoreError: The restore failed.
    """
    target = path_of(url)
    with locked(target):
        if target.exists() and keep is None:
            raise StoreError(
                f"cannot restore the backup, because {target} already exists. Move or rename that file first"
            )
        bump(path, target, keep=keep)


def bump(path: Path, target: Path, *, keep: Path | None = None) -> None:
    """Replace the store `target` with a backup, and advance its revisions by REVISION_BUMP.

    The caller must hold the lock of `target`. See `restore` for `keep`.

    Raises:
        StoreError: The backup is unusable, or the copy failed.
    """
    _merge_log(target)
    with _replacement_for(target) as new:
        with integrity.open_verified(path) as source:
            revision = max(schema.read_state(source, path).reserved, _last_revision(target)) + REVISION_BUMP
            write_new(new, _scan(source, path), revision)
        if keep is not None and target.exists():
            _link(target, keep)
        _install(new, target)
    with closing(RevisionFile(target)) as revision_file:
        revision_file.write(revision, sync=True)


def rebuild(path: Path) -> None:
    """Write the rows of a store to a new file, which replaces a file with a damaged index or header.

    The caller must hold the store's lock.

    Raises:
        StoreError: The rows are damaged too, or the new file cannot be written.
    """
    _merge_log(path)
    with _replacement_for(path) as new:
        with integrity.open_verified(path) as source:
            write_new(new, _scan(source, path), schema.read_state(source, path).reserved)
        _install(new, path)


def read(path: Path, key: str) -> bytes | None:
    """Read one key from a backup or a closed store. Return None if the key does not exist.

    Raises:
        StoreError: The file is missing, damaged or not a store, or the key's value is damaged.
    """
    with integrity.open_verified(path) as connection:
        found = [record for record in schema.scan(connection) if record.key == key]
    check_undamaged(found)
    return found[0].value if found else None


def read_all(path: Path) -> RecordPage:
    """Return all records of a store file that is not in use, including those with a damaged value.

    The revision of the result is higher than any revision that the store has assigned.

    Raises:
        StoreError: The file is missing, damaged or not a store.
    """
    with integrity.open_verified(path) as connection:
        records = sorted(schema.scan(connection), key=lambda record: record.key)
        return RecordPage(records, schema.read_state(connection, path).reserved + 1)


def scan_in_order(path: Path) -> Iterator[Record]:
    """Yield the records of a new backup in key order, one at a time. This relies on the file's index.

    Raises:
        StoreError: The file is missing, damaged or not a store.
    """
    with integrity.open_verified(path) as connection:
        yield from schema.scan_range(connection, "", after="")


def serialize(path: Path) -> bytes:
    """Return a backup or a closed store as the content of one file, including its write-ahead log.

    Raises:
        StoreError: The file is missing, damaged or not a store.
    """
    with integrity.open_verified(path) as connection:
        return connection.serialize()


def set_aside(path: Path, keep: Path) -> None:
    """Rename a closed store to `keep`, because its data has moved to another backend."""
    _merge_log(path)
    RevisionFile(path).path.unlink(missing_ok=True)
    if path.exists():
        _link(path, keep)
        path.unlink()
    remove_logs(path)


def _scan(source: sqlite3.Connection, path: Path) -> Iterator[Record]:
    """Yield a store's records. A read error is attributed to `path`, and not to the file that is written."""
    with integrity.translating_errors(path):
        yield from schema.scan(source)


def _check_structure_and_values(connection: sqlite3.Connection, path: Path) -> None:
    if fault := integrity.find_structure_fault(connection, path):
        raise StoreDamaged(f"{path} is damaged: {fault}")
    check_undamaged(schema.scan(connection))


def _merge_log(path: Path) -> None:
    """Merge a store's write-ahead log into its database file, so that one rename can replace the store.

    A damaged store is left unchanged, because its files may still be needed to recover data.
    """
    with suppress(StoreError, sqlite3.Error):
        with integrity.open_verified(path):
            pass
        with closing(schema.open_connection(path)) as connection:
            connection.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()


def _last_revision(path: Path) -> int:
    """Return the highest revision that any readable part of a store records, or 0 if no part is readable."""
    known = RevisionFile(path).read() or 0
    try:
        with integrity.translating_errors(path), closing(schema.open_read_only(path)) as connection:
            return max(known, schema.read_state(connection, path).reserved)
    except StoreError:
        return known


@contextmanager
def _replacement_for(target: Path) -> Iterator[Path]:
    """Yield the name of a temporary file in which to build the database that will replace `target`."""
    new = sibling(target, ".restoring")
    try:
        yield new
    except OSError as error:
        raise StoreUnavailable(f"{target}: {error}") from error
    finally:
        with suppress(OSError):
            new.unlink(missing_ok=True)


def _link(path: Path, name: Path) -> None:
    """Give a database and its write-ahead log a second name. Both also stay where they are."""
    # If the names are already linked, an interrupted restore may have removed the log from `path`.
    if not (name.exists() and name.samefile(path)):
        remove_logs(name)
        _link_file(path, name)
    log = sibling(path, WAL_SUFFIX)
    if log.exists() and log.stat().st_size:
        _link_file(log, sibling(name, WAL_SUFFIX))
    sync_folder(name.parent)


def _link_file(path: Path, name: Path) -> None:
    temporary = sibling(name, ".new")
    temporary.unlink(missing_ok=True)
    temporary.hardlink_to(path)
    temporary.replace(name)
    temporary.unlink(missing_ok=True)  # rename(2) does nothing if both names refer to the same file.


def _install(new: Path, target: Path) -> None:
    """Replace a database with the finished file `new`."""
    # SQLite would apply the old log to the new file, so the log's removal must reach the disk first.
    remove_logs(target)
    sync_folder(target.parent)
    _sync_and_rename(new, target)


def _partial_of(path: Path) -> Path:
    return sibling(path, ".partial")


def _with_syncs(records: Iterable[Record], file: Path) -> Iterator[Record]:
    """Yield the records, and regularly sync the file into which the caller writes them."""
    unsynced_bytes = 0
    for record in records:
        yield record
        unsynced_bytes += len(record.value)
        if unsynced_bytes >= SYNC_STEP_BYTES:
            _sync(file)
            unsynced_bytes = 0


def _sync(path: Path) -> None:
    with path.open("rb") as file:
        os.fsync(file.fileno())


def _create_atomically(path: Path, fill: Callable[[sqlite3.Connection], None]) -> None:
    """Build a database in a temporary file, and rename it to `path` when it is complete."""
    partial = _partial_of(path)
    try:
        remove_logs(partial)
        partial.unlink(missing_ok=True)
        # The file contains Secrets. SQLite gives its other files the same mode.
        os.close(os.open(partial, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC, 0o600))
        with closing(schema.open_connection(partial)) as connection:
            connection.execute(f"PRAGMA page_size = {schema.PAGE_SIZE}")
            fill(connection)
            # Make the result a single file that needs no WAL. Only fetching raises an error of the commit.
            connection.execute("PRAGMA journal_mode = DELETE").fetchall()
        _sync_and_rename(partial, path)
    except (OSError, sqlite3.Error) as error:
        raise StoreUnavailable(f"{path}: {error}") from error
    finally:
        with suppress(OSError):
            partial.unlink(missing_ok=True)


def _sync_and_rename(partial: Path, path: Path) -> None:
    """Sync a finished file to disk and rename it to its final name."""
    _sync(partial)
    partial.replace(path)
    sync_folder(path.parent)
