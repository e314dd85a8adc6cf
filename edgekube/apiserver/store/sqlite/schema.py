"""Defines the SQL schema and statements of the SQLite store.

The `kv` table has one row per key with its current value. Each value starts with a checksum that also covers
the key and the revisions. The `meta` table has a single row, which every commit updates (see `State`). To see
all data, run `sqlite3 <file> 'select key, value from kv'`.

Flash storage wears out with every byte written, so the store uses small pages and keeps no history. `kv` is
not a WITHOUT ROWID table. A table with rowids keeps more of each value on its leaf page, which reduces the
bytes written by a third.
"""

import sqlite3
from collections.abc import Collection, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from hashlib import blake2b
from itertools import chain
from pathlib import Path
from typing import Any, NamedTuple

from edgekube.apiserver.store.base import Record, StoreDamaged, StoreUnavailable
from edgekube.apiserver.store.checksums import seal_record, unseal
from edgekube.apiserver.store.sqlite.database_file import WAL_SUFFIX, sibling

APPLICATION_ID = 0x656B7562
VERSION = 2
PAGE_SIZE = 1024
AUTOCHECKPOINT_PAGES = 4000
"""The number of pages in the write-ahead log at which it is checkpointed into the database file."""
CACHE_KIB = 2048
BUSY_TIMEOUT_SECONDS = 5.0
"""The time to wait for a lock that another process holds while it inspects the file."""
DIGEST_MODULUS = 1 << 63

TABLES = (
    "CREATE TABLE kv (key TEXT PRIMARY KEY, revision INTEGER, created INTEGER, value BLOB)",
    "CREATE TABLE meta (revision INTEGER, reserved INTEGER, digest INTEGER, checksum INTEGER)",
)
# A flipped bit can change the type of a column. The casts turn such a row into one with a wrong checksum.
IDENTITY = "CAST(ifnull(key, '') AS TEXT), CAST(ifnull(revision, 0) AS INT), CAST(ifnull(created, 0) AS INT)"
COLUMNS = f"{IDENTITY}, CAST(value AS BLOB)"
SCAN = f"SELECT {COLUMNS} FROM kv NOT INDEXED"  # noqa: S608 - a constant
SCAN_IDENTITIES = f"SELECT {IDENTITY} FROM kv NOT INDEXED"  # noqa: S608 - a constant
GET = f"SELECT {COLUMNS} FROM kv WHERE key = ?"  # noqa: S608 - a constant
GET_MANY = f"SELECT {COLUMNS} FROM kv WHERE key IN ({{}})"  # noqa: S608 - a constant
PUT = (
    "INSERT INTO kv (key, value, revision, created) VALUES {}"
    " ON CONFLICT (key) DO UPDATE SET value = excluded.value, revision = excluded.revision,"
    " created = excluded.created"
)
ROWS_PER_STATEMENT = 32
"""Statements handle several rows, because the writer thread must wait for the GIL after each statement."""
DELETE = "DELETE FROM kv WHERE key IN ({})"
RANGE = "FROM kv WHERE key >= ? AND key < ?"
LIST = f"SELECT {COLUMNS} {RANGE} ORDER BY key"
COUNT = f"SELECT count(*) {RANGE}"
EXISTS = f"SELECT 1 {RANGE} LIMIT 1"
MAX_CHARACTER = "\U0010ffff"


class State(NamedTuple):
    """The row of the `meta` table."""

    revision: int
    """The revision of the last commit."""
    reserved: int
    """The highest revision that the store may assign. After a restart, the store continues above it."""
    digest: int
    """The sum of the hashes of every row's key and revisions.

    A sum can be updated from the changed rows alone. It no longer matches the table if a row is lost, comes
    back after its deletion, or is replaced by an older version.
    """


def connect(path: Path) -> sqlite3.Connection:
    """Open an existing database for writing. Raise StoreUnavailable if that fails."""
    try:
        return _open_and_configure(path)
    except sqlite3.Error as error:
        raise StoreUnavailable(f"{path}: {error}") from error


def _open_and_configure(path: Path) -> sqlite3.Connection:
    connection = open_connection(path)
    try:
        _enable_wal(connection, path)
        connection.execute("PRAGMA synchronous = FULL")
        connection.execute(f"PRAGMA wal_autocheckpoint = {AUTOCHECKPOINT_PAGES}").fetchall()
        connection.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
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


def open_connection(path: Path, *, mode: str = "rw") -> sqlite3.Connection:
    """Open a connection that uses explicit transactions. Only one thread may use it at a time."""
    connection = sqlite3.connect(
        f"{path.absolute().as_uri()}?mode={mode}",
        uri=True,
        timeout=BUSY_TIMEOUT_SECONDS,
        isolation_level=None,
        check_same_thread=False,
    )
    # A deleted Secret must not remain in the file. Only some builds of SQLite erase by default.
    connection.execute("PRAGMA secure_delete = ON").fetchall()
    return connection


def open_read_only(path: Path) -> sqlite3.Connection:
    """Open a database without changing it, so that a damaged write-ahead log is not discarded.

    Raises:
        StoreDamaged: The file is missing or empty.
    """
    if not path.is_file():
        raise StoreDamaged(f"cannot open {path}: no such file")
    if not path.stat().st_size:
        raise StoreDamaged(f"{path} is damaged: the file is empty")
    # Without a log, a connection that may write is better. It rolls back the journal that a power cut during
    # the switch to a write-ahead log leaves, and it removes its temporary files when it closes.
    return open_connection(path, mode="ro" if sibling(path, WAL_SUFFIX).exists() else "rw")


def create(connection: sqlite3.Connection, records: Iterable[Record], revision: int) -> None:
    """Fill a new database with the store's tables and with `records`, which were read at `revision`."""
    connection.execute("BEGIN")
    for table in TABLES:
        connection.execute(table)
    connection.execute("INSERT INTO meta DEFAULT VALUES")
    connection.execute(f"PRAGMA application_id = {APPLICATION_ID}")
    write_version(connection)
    digest = 0
    for record in records:
        write(connection, {record.key: record})
        digest = updated_digest(digest, added=[record], removed=())
    write_state(connection, State(revision, revision, digest))
    connection.execute("COMMIT")


def write_version(connection: sqlite3.Connection) -> None:
    """Record the version of the schema. This writes one page even if the version is unchanged."""
    connection.execute(f"PRAGMA user_version = {VERSION}")


def has_expected_structure(connection: sqlite3.Connection) -> bool:
    """Return whether the table definitions and the header fields that affect writes are unchanged."""
    tables = connection.execute("SELECT sql FROM sqlite_master WHERE sql NOT NULL ORDER BY name")
    return tuple(sql for (sql,) in tables) == TABLES and not pragma(connection, "auto_vacuum")


def pragma(connection: sqlite3.Connection, name: str) -> int:
    """Return the integer value of a SQLite pragma."""
    return int(connection.execute(f"PRAGMA {name}").fetchone()[0])


def _context(key: str, revision: int, created: int) -> bytes:
    return f"{revision} {created} {key}".encode()


def _hash(data: bytes) -> int:
    return int.from_bytes(blake2b(data, digest_size=8).digest()) % DIGEST_MODULUS


def _record(key: str, revision: int, created: int, stored: bytes | None) -> Record:
    value, damage = unseal(stored or b"", _context(key, revision, created))
    return Record(key, value, revision, created, damage)


def _columns(record: Record) -> tuple[str, bytes, int, int]:
    stored = seal_record(record, _context(record.key, record.revision, record.create_revision))
    return record.key, stored, record.revision, record.create_revision


def updated_digest(digest: int, *, added: Iterable[Record], removed: Iterable[Record]) -> int:
    """Return the digest of the `kv` table after rows were added and removed. See `State.digest`."""
    for sign, records in ((1, added), (-1, removed)):
        digest += sign * sum(_hash(_context(row.key, row.revision, row.create_revision)) for row in records)
    return digest % DIGEST_MODULUS


def compute_digest(connection: sqlite3.Connection) -> int | None:
    """Compute the digest from the rows of the `kv` table. Return None if a key has two rows."""
    keys = set()
    digest = 0
    for key, revision, created in connection.execute(SCAN_IDENTITIES):
        if key in keys:
            return None
        keys.add(key)
        digest += _hash(_context(key, revision, created))
    return digest % DIGEST_MODULUS


def scan(connection: sqlite3.Connection) -> Iterator[Record]:
    """Yield all records in no particular order, without relying on the index."""
    return (_record(*row) for row in connection.execute(SCAN))


def read(connection: sqlite3.Connection, key: str) -> Record | None:
    """Return the record of a key, or None if the key has no row."""
    row = connection.execute(GET, (key,)).fetchone()
    return _record(*row) if row else None


def read_many(connection: sqlite3.Connection, keys: Collection[str]) -> dict[str, Record]:
    """Read several keys, and return a map from each existing key to its record."""
    return {
        row[0]: _record(*row) for row in _execute_for_rows(connection, GET_MANY, [(key,) for key in keys])
    }


def _execute_for_rows(
    connection: sqlite3.Connection, statement: str, rows: Sequence[tuple[Any, ...]]
) -> list[Any]:
    """Execute a statement in which `{}` stands for a list of rows, and return all result rows."""
    results = []
    for start in range(0, len(rows), ROWS_PER_STATEMENT):
        chunk = rows[start : start + ROWS_PER_STATEMENT]
        placeholders = ",".join(f"({','.join('?' * len(row))})" for row in chunk)
        results += connection.execute(statement.format(placeholders), [*chain(*chunk)]).fetchall()
    return results


def folder_of(key: str) -> str:
    """Return the prefix of a key, up to and including the last slash."""
    return key[: key.rfind("/") + 1]


def folders(connection: sqlite3.Connection) -> set[str]:
    """Return the distinct prefixes of all stored keys, up to and including the last slash."""
    # SQLite's string functions would give a wrong result for a key with a NUL character.
    return {folder_of(key) for key, _, _ in connection.execute(SCAN_IDENTITIES)}


def has_keys(connection: sqlite3.Connection, prefix: str) -> bool:
    """Return whether any key is stored under `prefix`."""
    return bool(connection.execute(EXISTS, _span(prefix, "")).fetchall())


def scan_range(connection: sqlite3.Connection, prefix: str, *, after: str) -> Generator[Record, None, None]:
    """Yield the records under `prefix` whose keys sort after the key `after`, in key order."""
    with closing(connection.execute(LIST, _span(prefix, after))) as rows:
        for row in rows:
            yield _record(*row)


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
    _execute_for_rows(connection, PUT, [_columns(row) for row in rows.values() if row is not None])
    _execute_for_rows(connection, DELETE, [(key,) for key, row in rows.items() if row is None])


def read_state(connection: sqlite3.Connection, path: Path) -> State:
    """Return the row of the `meta` table.

    Raises:
        StoreDamaged: The row is damaged, or the file at `path` is not a store of this version.
    """
    if pragma(connection, "application_id") != APPLICATION_ID:
        raise StoreDamaged(f"{path} is damaged, or is not a store that edgekube created")
    if pragma(connection, "user_version") != VERSION:
        raise StoreDamaged(f"{path} is damaged, or was written by another version of edgekube")
    rows = connection.execute("SELECT revision, reserved, digest, checksum FROM meta").fetchall()
    if len(rows) != 1 or rows[0][3] != _state_checksum(state := State(*rows[0][:3])):
        raise StoreDamaged(f"{path} is damaged: the checksum of its revision does not match")
    return state


def write_state(connection: sqlite3.Connection, state: State) -> None:
    """Write the row of the `meta` table in the caller's transaction."""
    connection.execute(
        "UPDATE meta SET revision = ?, reserved = ?, digest = ?, checksum = ?",
        (*state, _state_checksum(state)),
    )


def _state_checksum(state: State) -> int:
    return _hash(repr(tuple(state)).encode())
