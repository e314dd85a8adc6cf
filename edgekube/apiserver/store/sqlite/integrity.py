"""Detects damage in the files of a SQLite store that is not in use.

SQLite has no checksums for its pages, so four checks complement each other:

- The digest in the `meta` table finds rows that were lost, came back or are outdated (see `schema`).
- The revision file finds a consistent database that is too old (see `revision_file`).
- SQLite's own integrity check finds damaged indexes and free lists, which can be rebuilt from the rows.
- Each value has a checksum that is verified whenever the value is read (see `store.checksums`).
"""

import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from edgekube.apiserver.store.base import StoreDamaged, StoreUnavailable
from edgekube.apiserver.store.sqlite import schema
from edgekube.apiserver.store.sqlite.revision_file import RevisionFile

DAMAGE_ERRORS = (
    "SQLITE_CORRUPT",
    "SQLITE_ERROR",
    "SQLITE_IOERR_CORRUPTFS",
    "SQLITE_IOERR_READ",
    "SQLITE_IOERR_SHORT_READ",
    "SQLITE_NOTADB",
    "SQLITE_TOOBIG",
)
"""The SQLite errors that a damaged file causes. Other errors, such as a full disk, need no restore."""


def check_not_lost(path: Path, *, later_files: Iterable[Path] = ()) -> None:
    """Raise StoreDamaged if a database is missing although it existed before.

    Args:
        path: The database file.
        later_files: Files that are only ever created after the database.
    """
    evidence = next((file for file in (RevisionFile(path).path, *later_files) if file.exists()), None)
    if evidence is not None and not path.exists():
        raise StoreDamaged(f"{path} is missing, but {evidence} shows that this server had a database")


@contextmanager
def translating_errors(path: Path) -> Iterator[None]:
    """Convert the errors of reading the database at `path` to StoreDamaged or StoreUnavailable."""
    try:
        yield
    except (sqlite3.Error, UnicodeDecodeError) as error:
        # An error has no name if Python raised it because text in the file is not valid UTF-8.
        if getattr(error, "sqlite_errorname", "SQLITE_CORRUPT").startswith(DAMAGE_ERRORS):
            raise StoreDamaged(f"{path} is damaged: {error}") from error
        raise StoreUnavailable(f"{path}: {error}") from error
    except OSError as error:
        raise StoreUnavailable(f"{path}: {error}") from error


@contextmanager
def open_verified(path: Path) -> Iterator[sqlite3.Connection]:
    """Open a store file for reading, and verify that its table has exactly the rows that it should have.

    The values and the index are not verified.

    Raises:
        StoreDamaged: The file is missing, damaged or not a store.
        StoreUnavailable: The file cannot be read for another reason.
    """
    with translating_errors(path), closing(schema.open_read_only(path)) as connection:
        state = check_rows(connection, path)
        revision_file = RevisionFile(path)
        if state.revision < (known := revision_file.read() or 0):
            raise StoreDamaged(
                f"{path} has lost changes. It ends at revision {state.revision}, but {revision_file.path} "
                f"shows that it had reached {known}. Its write-ahead log was damaged or deleted, or the file "
                "was replaced by an older copy"
            )
        yield connection


def check_rows(connection: sqlite3.Connection, path: Path) -> schema.State:
    """Return the state of a database. Raise StoreDamaged unless its rows match their digest."""
    state = schema.read_state(connection, path)
    if schema.compute_digest(connection) != state.digest:
        raise StoreDamaged(f"{path} is damaged: rows are missing or outdated, or deleted rows have come back")
    return state


def find_structure_fault(connection: sqlite3.Connection, path: Path) -> str:
    """Describe damage to the index, the free list or the header of a database. Return "" if there is none."""
    try:
        with translating_errors(path):
            if not schema.has_expected_structure(connection):
                return "its header or its table definitions have changed"
            verdict = str(connection.execute("PRAGMA integrity_check(1)").fetchone()[0])
    except StoreDamaged as error:
        return str(error.__cause__)
    return "" if verdict == "ok" else " ".join(verdict.split())


def find_header_fault(path: Path) -> str:
    """Describe a change to the header that makes a database read-only. Return "" if there is none.

    SQLite's integrity check accepts such a header. See "File format version numbers" in SQLite's file format.
    """
    with translating_errors(path), path.open("rb") as file:
        write_version, read_version = file.read(20)[18:]
    return "" if write_version == read_version else "its header has an unknown file format version"
