"""What podman's databases keep of rows that are gone."""

import sqlite3
from contextlib import closing

from edgekube.runtime.podman.erasure import erase_bolt, erase_sqlite


def test_an_sqlite_database_is_written_anew_without_what_was_deleted(tmp_path):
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
    assert erase_sqlite(path) == 0, "what has no free pages costs no write"


def test_a_file_that_is_no_database_is_left_alone(tmp_path):
    for content in (b"", b"x" * 100, bytes(range(256)) * 64):
        (tmp_path / "bolt_state.db").write_bytes(content)
        assert erase_bolt(tmp_path / "bolt_state.db") == 0
        assert (tmp_path / "bolt_state.db").read_bytes() == content
