"""Defines the SQL schema and statements of the SQLite store.

The `kv` table has one row per key with its current value. The `meta` table records the highest revision that
the store may assign. To see all data, run `sqlite3 <file> 'select key, value from kv'`.

Flash storage wears out with every byte written, so the store uses small pages and keeps no history. `kv` is
not a WITHOUT ROWID table. A table with rowids keeps more of each value on its leaf page, which reduces the
bytes written by a third.
"""

import os
import sqlite3
from collections.abc import Collection, Mapping
from pathlib import Path

import msgspec

from edgekube.store.base import Record, StoreUnavailable

APPLICATION_ID = 0x656B7562
VERSION = 1
PAGE_SIZE = 1024
AUTOCHECKPOINT_PAGES = 4000
"""The number of pages in the write-ahead log at which it is checkpointed into the database file."""
CACHE_KIB = 2048
BUSY_TIMEOUT_SECONDS = 5.0
"""The time to wait for a lock that another process holds while it inspects the file."""

SCHEMA = """
CREATE TABLE kv (
    key TEXT PRIMARY KEY, revision INTEGER NOT NULL, created INTEGER NOT NULL, value BLOB NOT NULL
);
CREATE TABLE meta (name TEXT PRIMARY KEY, value INTEGER NOT NULL) WITHOUT ROWID;
INSERT INTO meta VALUES ('reserved', 0);
"""
GET = "SELECT key, value, revision, created FROM kv WHERE key = ?"
GET_MANY = "SELECT key, value, revision, created FROM kv WHERE key IN (SELECT value FROM json_each(?))"
PUT = (
    "INSERT INTO kv (key, value, revision, created) VALUES {}"
    " ON CONFLICT (key) DO UPDATE SET value = excluded.value, revision = excluded.revision,"
    " created = excluded.created"
)
PUTS = {count: PUT.format(", ".join(["(?, ?, ?, ?)"] * count)) for count in (64, 16, 4, 1)}
"""Multi-row insert statements, by row count.

They help because the writer thread must reacquire the GIL after each statement.
"""
DELETE = "DELETE FROM kv WHERE key = ?"
RANGE = "FROM kv WHERE key >= ? AND key < ?"
LIST = f"SELECT key, value, revision, created {RANGE} ORDER BY key LIMIT ?"
COUNT = f"SELECT count(*) {RANGE}"
MAX_CHARACTER = "\U0010ffff"
FOLDERS = "SELECT DISTINCT rtrim(key, replace(key, '/', '')) FROM kv"


def connect(path: Path) -> sqlite3.Connection:
    """Open the database, creating it if necessary. Raise StoreUnavailable if that fails."""
    try:
        path.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        # The file contains Secrets. SQLite gives its other files the same mode.
        os.close(os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600))
        return _open_and_configure(path)
    except (OSError, sqlite3.Error) as error:
        raise StoreUnavailable(f"{path}: {error}") from error


def _open_and_configure(path: Path) -> sqlite3.Connection:
    connection = open_connection(path)
    try:
        connection.execute(f"PRAGMA page_size = {PAGE_SIZE}")
        _enable_wal(connection, path)
        connection.execute("PRAGMA synchronous = FULL")
        connection.execute(f"PRAGMA wal_autocheckpoint = {AUTOCHECKPOINT_PAGES}")
        connection.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
        if pragma(connection, "application_id") == 0 and pragma(connection, "schema_version") == 0:
            create(connection)
        check_layout(connection, path)
    except BaseException:
        connection.close()
        raise
    return connection


def _enable_wal(connection: sqlite3.Connection, path: Path) -> None:
    mode = connection.execute("PRAGMA journal_mode = WAL").fetchone()[0]
    if mode != "wal":
        raise StoreUnavailable(
            f"{path}: this file system does not support a write-ahead log (is it a network share?)"
        )


def open_connection(path: Path) -> sqlite3.Connection:
    """Open a connection that uses explicit transactions. Only one thread may use it at a time."""
    return sqlite3.connect(path, timeout=BUSY_TIMEOUT_SECONDS, isolation_level=None, check_same_thread=False)


def create(connection: sqlite3.Connection) -> None:
    """Create the SQLite store's tables in a new database."""
    connection.executescript(
        f"BEGIN IMMEDIATE; {SCHEMA}"
        f"PRAGMA application_id = {APPLICATION_ID}; PRAGMA user_version = {VERSION}; COMMIT;"
    )


def check_layout(connection: sqlite3.Connection, path: Path) -> None:
    """Raise StoreUnavailable unless the file is an edgekube store with a supported schema version."""
    if pragma(connection, "application_id") != APPLICATION_ID:
        raise StoreUnavailable(f"{path} is a SQLite database, but not a store that edgekube created")
    if pragma(connection, "user_version") != VERSION:
        raise StoreUnavailable(f"{path} was written by another version of edgekube")


def pragma(connection: sqlite3.Connection, name: str) -> int:
    """Return the integer value of a SQLite pragma."""
    return int(connection.execute(f"PRAGMA {name}").fetchone()[0])


def read(connection: sqlite3.Connection, key: str) -> Record | None:
    """Return the record of a key, or None if the key has no row."""
    row = connection.execute(GET, (key,)).fetchone()
    return Record(*row) if row else None


def read_many(connection: sqlite3.Connection, keys: Collection[str]) -> dict[str, Record]:
    """Read several keys, and return a map from each existing key to its record.

    A single SQL statement is used, because every statement releases the GIL and must then wait to acquire it
    again.
    """
    if len(keys) == 1:
        found = [row for key in keys if (row := read(connection, key))]
    else:
        text = msgspec.json.encode(list(keys)).decode()
        found = [Record(*row) for row in connection.execute(GET_MANY, (text,))]
    return {record.key: record for record in found}


def folders(connection: sqlite3.Connection) -> set[str]:
    """Return the distinct prefixes of all stored keys, up to and including the last slash."""
    return {str(name) for (name,) in connection.execute(FOLDERS)}


def read_range(connection: sqlite3.Connection, prefix: str, *, after: str, limit: int) -> list[Record]:
    """Return the records under `prefix` in key order.

    Args:
        after: Return only keys that sort after this one.
        limit: The maximum number of records, or 0 for all.
    """
    return [Record(*row) for row in connection.execute(LIST, (*_span(prefix, after), limit or -1))]


def count_range(connection: sqlite3.Connection, prefix: str, *, after: str) -> int:
    """Return the number of keys under `prefix` that sort after the key `after`."""
    return int(connection.execute(COUNT, _span(prefix, after)).fetchone()[0])


def _span(prefix: str, after: str) -> tuple[str, str]:
    """Return the inclusive start and the exclusive end of the keys under `prefix`.

    The range begins after the key `after`. The end is correct only if no key contains the highest Unicode
    code point, which is not an assigned character.
    """
    return (f"{after}\0" if after >= prefix and after else prefix), prefix + MAX_CHARACTER


def write(connection: sqlite3.Connection, rows: Mapping[str, Record | None]) -> None:
    """Write rows in the caller's transaction. A value of None deletes the row."""
    puts = [row for row in rows.values() if row is not None]
    start = 0
    for count, statement in PUTS.items():
        while len(puts) - start >= count:
            chunk = puts[start : start + count]
            start = start + count
            connection.execute(
                statement,
                [part for row in chunk for part in (row.key, row.value, row.revision, row.create_revision)],
            )
    deleted_keys = [(key,) for key, row in rows.items() if row is None]
    if deleted_keys:
        connection.executemany(DELETE, deleted_keys)


def reserved(connection: sqlite3.Connection) -> int:
    """Return the highest revision that the store may have assigned, as recorded in the database."""
    return int(connection.execute("SELECT value FROM meta WHERE name = 'reserved'").fetchone()[0])


def reserve(connection: sqlite3.Connection, revision: int) -> None:
    """Record `revision` as the highest revision that the store may assign.

    After a restart, the store continues above it. The write is part of the caller's transaction.
    """
    connection.execute("UPDATE meta SET value = ? WHERE name = 'reserved'", (revision,))
