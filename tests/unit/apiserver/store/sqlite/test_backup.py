"""Tests that damage never enters a snapshot, and that acknowledged data reaches the disk."""

import asyncio
import os
import sqlite3
from contextlib import closing
from itertools import pairwise
from pathlib import Path
from unittest.mock import Mock

import pytest

from edgekube.api.resource import Durability
from edgekube.apiserver.store.base import Record, StoreDamaged, StoreUnavailable
from edgekube.apiserver.store.sqlite import SqliteStore, backup, schema
from edgekube.apiserver.store.sqlite.revision_file import RevisionFile
from tests.support.disk_operations import record_disk_operations


def copy(path):
    backup.copy_to(schema.open_read_only(path), path.with_name("copy"), source_path=path)


@pytest.mark.parametrize("use", [copy, backup.verify, lambda path: backup.read(path, "/a/b")])
@pytest.mark.parametrize("damage", ["value", "row"])
def test_damaged_database_is_not_copied_verified_or_read(tmp_path, use, damage):
    path = tmp_path / "state.db"
    backup.write_new(path, [Record("/a/b", b"precious", 2, 2)], 2)
    use(path)
    if damage == "value":
        path.write_bytes(path.read_bytes().replace(b"precious", b"previous"))
    else:
        with closing(sqlite3.connect(path)) as connection, connection:
            connection.execute("DELETE FROM kv")
    with pytest.raises(StoreDamaged):
        use(path)


def test_large_file_is_synced_in_small_steps(tmp_path, monkeypatch):
    sizes = [0]
    monkeypatch.setattr(os, "fsync", lambda file: sizes.append(os.fstat(file).st_size))
    records = [Record(f"/a/{number:02}", bytes(500_000), 2, 2) for number in range(24)]
    backup.write_new(tmp_path / "state.db", records, 2)
    assert max(sizes) > 12_000_000
    assert max(after - before for before, after in pairwise(sizes)) < 4 << 20
    assert backup.verify(tmp_path / "state.db") == 2


async def test_snapshot_is_synced_in_small_steps_and_omits_writes_between_the_steps(tmp_path, monkeypatch):
    path = tmp_path / "state.db"
    backup.write_new(path, [Record(f"/a/{number:02}", bytes(500_000), 2, 2) for number in range(24)], 2)
    loop = asyncio.get_running_loop()
    sizes = [0]

    def sync_and_write(file):
        if "/copy" in str(Path(f"/proc/self/fd/{file}").readlink()):
            sizes.append(os.fstat(file).st_size)
            assert len(sizes) < 30, "the copy starts again after each write"
            asyncio.run_coroutine_threadsafe(store.put(f"/b/{len(sizes)}", b"", expected=0), loop).result()

    monkeypatch.setattr(os, "fsync", sync_and_write)
    store = SqliteStore(path)
    try:
        await store.snapshot(tmp_path / "copy")
    finally:
        await store.close()
    assert max(sizes) > 12_000_000
    assert max(after - before for before, after in pairwise(sizes)) < 4 << 20
    assert len(backup.read_all(tmp_path / "copy").records) == 24


async def test_snapshot_is_a_single_file_that_needs_no_wal(tmp_path):
    store = SqliteStore(tmp_path / "state.db")
    try:
        await store.put("/a/b", b"1", expected=0)
        await store.snapshot(tmp_path / "copy")
    finally:
        await store.close()
    with closing(sqlite3.connect(tmp_path / "copy")) as connection:
        assert connection.execute("PRAGMA journal_mode").fetchall() == [("delete",)]


def test_new_file_is_synced_before_its_rename_and_its_folder_afterward(tmp_path, monkeypatch):
    path = tmp_path / "state.db"
    synced = []
    monkeypatch.setattr(
        os, "fsync", lambda file: synced.append((Path(f"/proc/self/fd/{file}").is_dir(), path.exists()))
    )
    backup.write_new(path, [], 2)
    assert synced == [(False, False), (True, True)]


async def test_sqlite_syncs_a_durable_write_whichever_write_came_before(tmp_path):
    store = SqliteStore(tmp_path / "state.db")
    try:
        for number, durability in enumerate((Durability.DURABLE, *Durability)):
            await store.put(f"/earlier/{number}", b"", expected=0, durability=durability)
            await store.put(f"/durable/{number}", b"", expected=0)
            # SQLite reports FULL as 2.
            assert store._writer.connection.execute("PRAGMA synchronous").fetchone() == (2,)
    finally:
        await store.close()


def test_restore_keeps_the_old_database_and_never_reuses_its_revisions(tmp_path):
    snapshot, target, kept = (tmp_path / name for name in ("snapshot", "state.db", "kept"))
    backup.write_new(snapshot, [], 2)
    backup.write_new(target, [Record("/a/b", b"newer", 2, 2)], 10**12)
    assert backup.read_all(target).revision > 10**12
    backup.bump(snapshot, target, keep=kept)
    assert backup.read(kept, "/a/b") == b"newer"
    restored_revision = backup.verify(target)
    assert restored_revision > 10**12
    target.unlink()
    backup.bump(snapshot, target)
    assert backup.verify(target) > restored_revision


def test_log_of_a_damaged_database_is_kept_and_not_applied_to_the_restored_one(tmp_path):
    backup.write_new(tmp_path / "snapshot", [], 2)
    for name in ("state.db", "state.db-wal"):
        (tmp_path / name).write_bytes(b"damaged")
    backup.bump(tmp_path / "snapshot", tmp_path / "state.db", keep=tmp_path / "kept")
    assert (tmp_path / "kept-wal").read_bytes() == b"damaged"
    assert not (tmp_path / "state.db-wal").exists()


def test_database_with_other_tables_does_not_pass_verification(tmp_path):
    path = tmp_path / "state.db"
    backup.write_new(path, [], 2)
    assert backup.verify(path) == 2
    with closing(sqlite3.connect(path)) as connection:
        connection.execute("CREATE TABLE unexpected (value)")
    with pytest.raises(StoreDamaged, match="table definitions"):
        backup.verify(path)


def test_store_that_is_set_aside_replaces_an_earlier_one_and_its_log(tmp_path, monkeypatch):
    operations = record_disk_operations(monkeypatch)
    for name in ("state.db", "kept", "kept-wal"):
        (tmp_path / name).write_text(name)
    backup.set_aside(tmp_path / "state.db", tmp_path / "kept")
    assert {file.name: file.read_text() for file in tmp_path.iterdir()} == {"kept": "state.db"}
    assert operations == [f"fsync {tmp_path.name}"]


def test_resumed_restore_keeps_the_saved_log_and_syncs_the_folder_before_the_rename(tmp_path, monkeypatch):
    operations = record_disk_operations(monkeypatch)
    snapshot, target, kept = (tmp_path / name for name in ("snapshot", "state.db", "old/kept"))
    backup.write_new(snapshot, [], 2)
    target.write_bytes(b"damaged")
    kept.parent.mkdir()
    kept.hardlink_to(target)
    kept.with_name("kept-wal").write_bytes(b"log")
    backup.bump(snapshot, target, keep=kept)
    assert kept.with_name("kept-wal").read_bytes() == b"log"
    after_keeping = operations[operations.index("fsync old") + 1 :]
    assert after_keeping[:2] == [f"fsync {tmp_path.name}", "fsync state.db.restoring"]


def test_read_returns_only_the_value_of_the_requested_key(tmp_path):
    path = tmp_path / "state.db"
    backup.write_new(path, [Record("/a/b", b"1", 2, 2), Record("/a/c", b"2", 3, 3)], 3)
    assert [backup.read(path, key) for key in ("/a/b", "/a/c", "/a/d")] == [b"1", b"2", None]


def test_new_file_replaces_the_leftovers_of_an_interrupted_attempt(tmp_path):
    path = tmp_path / "state.db"
    for suffix in ("", "-wal", "-shm"):
        (tmp_path / f"state.db.partial{suffix}").write_bytes(b"incomplete")
    backup.write_new(path, [Record("/a/b", b"precious", 2, 2)], 2)
    assert list(tmp_path.iterdir()) == [path]
    assert backup.read(path, "/a/b") == b"precious"


def test_rebuild_that_fails_before_its_rename_keeps_the_writes_from_the_log(tmp_path, monkeypatch):
    running, path = (tmp_path / name for name in ("running.db", "state.db"))
    backup.write_new(running, [], 2)
    backup.write_new(path, [Record("/a/b", b"precious", 2, 2)], 2)
    with closing(sqlite3.connect(path)) as source, closing(sqlite3.connect(running)) as connection:
        connection.execute("PRAGMA journal_mode = WAL")
        source.backup(connection)
        for suffix in ("", "-wal"):
            Path(f"{path}{suffix}").write_bytes(Path(f"{running}{suffix}").read_bytes())
    assert b"precious" not in path.read_bytes()

    def fsync(descriptor):
        if Path(f"/proc/self/fd/{descriptor}").readlink().suffix == ".restoring":
            raise OSError("disk failure")

    monkeypatch.setattr(os, "fsync", fsync)
    with pytest.raises(StoreUnavailable, match="disk failure"):
        backup.rebuild(path)
    assert not list(tmp_path.glob("*.restoring"))
    assert backup.read(path, "/a/b") == b"precious"


def test_restore_syncs_the_revision_file(tmp_path, monkeypatch):
    operations = record_disk_operations(monkeypatch)
    monkeypatch.setattr(os, "fdatasync", os.fsync)
    backup.write_new(tmp_path / "snapshot", [], 2)
    backup.bump(tmp_path / "snapshot", tmp_path / "state.db")
    assert f"fsync {RevisionFile(tmp_path / 'state.db').path.name}" in operations


def test_setting_a_store_aside_can_be_repeated_and_leaves_only_the_kept_files(tmp_path):
    path = tmp_path / "state.db"
    # The file kept.new remains from an interrupted attempt.
    for file in (path, RevisionFile(path).path, tmp_path / "state.db-wal", tmp_path / "kept.new"):
        file.write_text(file.name)
    for _ in range(2):
        backup.set_aside(path, tmp_path / "kept")
        found = {file.name: file.read_text() for file in tmp_path.iterdir()}
        assert found == {"kept": "state.db", "kept-wal": "state.db-wal"}


def test_failed_write_leaves_no_file_that_fills_the_disk(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", Mock(side_effect=OSError("disk full")))
    with pytest.raises(StoreUnavailable, match="disk full"):
        backup.write_new(tmp_path / "state.db", [], 2)
    assert list(tmp_path.iterdir()) == []


def test_repeated_bump_replaces_the_store_of_its_earlier_attempt(tmp_path):
    for value in (b"first", b"second"):
        backup.write_new(tmp_path / "snapshot", [Record("/a/b", value, 2, 2)], 2)
        backup.bump(tmp_path / "snapshot", tmp_path / "state.db")
        assert backup.read(tmp_path / "state.db", "/a/b") == value
