"""Test the erasure of deleted rows from Podman's database files."""

import sqlite3
from contextlib import closing

from edgekube.runtime.podman.secret_erasure import erase_bolt, erase_sqlite


def test_scrubbing_the_podman_sqlite_database_removes_deleted_rows_from_its_file(tmp_path):
    path = tmp_path / "db.sql"
    with closing(sqlite3.connect(path)) as podman:
        podman.execute("PRAGMA secure_delete = OFF")
        podman.execute("CREATE TABLE ContainerConfig (Id TEXT, JSON TEXT)")
        podman.executemany("INSERT INTO ContainerConfig VALUES (?, ?)", [(n, "secret" * 2000) for n in "ab"])
        podman.commit()
        podman.execute("DELETE FROM ContainerConfig WHERE Id = 'a'")
        podman.execute("UPDATE ContainerConfig SET JSON = 'kept'")
        podman.commit()
        assert b"secret" in path.read_bytes()
        assert erase_sqlite(path) > 0
        assert b"secret" not in b"".join(file.read_bytes() for file in tmp_path.iterdir())
        assert podman.execute("SELECT * FROM ContainerConfig").fetchall() == [("b", "kept")]
    assert erase_sqlite(path) == 0, "a database without free pages must not be rewritten"


def test_scrubbing_deleted_podman_data_leaves_a_file_that_is_not_a_bolt_database_unchanged(tmp_path):
    for content in (b"", b"x" * 100, bytes(range(256)) * 64):
        (tmp_path / "bolt_state.db").write_bytes(content)
        assert erase_bolt(tmp_path / "bolt_state.db") == 0
        assert (tmp_path / "bolt_state.db").read_bytes() == content
