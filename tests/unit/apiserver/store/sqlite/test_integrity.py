"""Tests that the SQLite store detects or repairs damaged files, and raises no false alarm."""

import asyncio
import os
import random
import shutil
import sqlite3
from contextlib import closing

import pytest

from edgekube.api.resource import Durability
from edgekube.apiserver.store.base import KeyExists, Record, StoreDamaged
from edgekube.apiserver.store.sqlite import SqliteStore, backup, restore
from edgekube.apiserver.store.sqlite.schema import PAGE_SIZE
from tests.support.waiting import until

NEVER = 3600.0


@pytest.fixture
def path(tmp_path):
    return tmp_path / "live" / "state.db"


@pytest.fixture(autouse=True)
def _no_fsync(monkeypatch):
    """Skip the syncs outside SQLite. These tests open hundreds of stores and only copy their files."""
    monkeypatch.setattr(os, "fdatasync", lambda _handle: None)


async def fill(store, count=30, prefix="/k"):
    rng = random.Random(1)
    puts = (store.put(f"{prefix}/{n:03}", rng.randbytes(n * 60), expected=0) for n in range(count))
    return list(await asyncio.gather(*puts))


async def closed_store(path):
    store = SqliteStore(path)
    records = await fill(store)
    await store.close()
    return records


def copy_of(path, name):
    """Copy a store's files as they would remain if its process were killed, and return the copy's path."""
    return shutil.copytree(path.parent, path.parent.with_name(name)) / path.name


async def contents(path):
    store = SqliteStore(path)
    try:
        return list((await store.list("")).records)
    finally:
        await store.close()


def execute(path, statement):
    with closing(sqlite3.connect(path, isolation_level=None)) as connection:
        connection.execute(statement)


def flip(path, offset, bit=0):
    data = bytearray(path.read_bytes())
    data[offset] ^= 1 << bit
    path.write_bytes(data)


def wal(path):
    return path.with_name("state.db-wal")


def revision_file(path):
    return path.with_name("state.db-revision")


@pytest.mark.parametrize("is_rebuilt", [False, True])
async def test_deleted_and_replaced_values_are_erased_whatever_the_default_of_sqlite(
    path, monkeypatch, is_rebuilt
):
    connect = sqlite3.connect

    def open_with_upstream_default(*args, **options):
        connection = connect(*args, **options)
        connection.execute("PRAGMA secure_delete = OFF")
        return connection

    monkeypatch.setattr(sqlite3, "connect", open_with_upstream_default)
    records = await closed_store(path)
    if is_rebuilt:
        backup.rebuild(path)
    store = SqliteStore(path)
    for record in records[1:15]:
        await store.delete(record.key, expected=record.revision)
    for record in records[15:]:
        await store.put(record.key, b"new", expected=record.revision)
    await store.close()
    files = b"".join(each.read_bytes() for each in path.parent.iterdir())
    assert [record.key for record in records[1:] if record.value[-30:] in files] == []


async def test_changed_value_marks_only_its_record_as_damaged_until_it_is_overwritten(path):
    records = await closed_store(path)
    flip(path, path.read_bytes().index(records[3].value[:50]))
    store = SqliteStore(path)
    damaged = Record("/k/003", b"", records[3].revision, records[3].revision, "its checksum does not match")
    assert list((await store.list("")).records) == [*records[:3], damaged, *records[4:]]
    with pytest.raises(StoreDamaged, match="/k/003"):
        await store.snapshot(path.with_name("backup"))
    assert not path.with_name("backup").exists()
    await store.put("/k/003", b"new", expected=damaged.revision)
    revision = await store.snapshot(path.with_name("backup"))
    await store.close()
    assert backup.verify(path.with_name("backup")) == revision


@pytest.mark.parametrize(
    "statement",
    [
        "DELETE FROM kv WHERE key = '/k/003'",
        "INSERT INTO kv VALUES ('/k/deleted', 1, 1, x'')",
        "UPDATE kv SET revision = revision - 1 WHERE key = '/k/003'",
        "UPDATE kv SET key = '/k/other' WHERE key = '/k/003'",
        "UPDATE meta SET reserved = 5",
        "DELETE FROM meta",
    ],
)
async def test_store_refuses_to_open_if_rows_were_lost_added_or_changed(path, statement):
    records = await closed_store(path)
    assert await contents(path) == records
    execute(path, statement)
    with pytest.raises(StoreDamaged, match="is damaged"):
        SqliteStore(path)
    with pytest.raises(StoreDamaged, match="is damaged"):
        backup.verify(path)


@pytest.mark.parametrize(
    "damage",
    [
        lambda path: path.unlink(),
        lambda path: path.write_bytes(b""),
        lambda path: os.truncate(path, PAGE_SIZE // 2),
        lambda path: wal(path).unlink(),
        lambda path: wal(path).write_bytes(b""),
        lambda path: os.truncate(wal(path), wal(path).stat().st_size - 1),
        lambda path: flip(wal(path), 10),
        lambda path: flip(wal(path), wal(path).stat().st_size // 2),
    ],
)
async def test_store_refuses_to_open_after_losing_acknowledged_writes_until_it_is_restored(path, damage):
    records = await closed_store(path)
    store = SqliteStore(path, idle=NEVER)
    await store.snapshot(saved := path.parent.with_name("backup"))
    later = await fill(store, 3, "/later")
    intact = copy_of(path, "intact")
    damaged = copy_of(path, "damaged")
    await store.close()
    assert await contents(intact) == records + later
    damage(damaged)
    log = wal(damaged).read_bytes() if wal(damaged).exists() else b""
    for _ in range(2):
        with pytest.raises(StoreDamaged):
            SqliteStore(damaged)
    assert not log or wal(damaged).read_bytes() == log
    restore(f"sqlite://{damaged}", saved, keep=damaged.with_name("kept"))
    assert await contents(damaged) == records


async def test_store_refuses_an_older_copy_of_its_database(path):
    await closed_store(path)
    older = path.read_bytes()
    store = SqliteStore(path)
    await store.put("/later", b"1", expected=0, durability=Durability.SOFT)
    await store.close()
    path.write_bytes(older)
    with pytest.raises(StoreDamaged, match="older copy"):
        SqliteStore(path)


async def test_idle_store_checkpoints_once_so_that_a_damaged_log_loses_nothing(path):
    store = SqliteStore(path, idle=0.01)
    records = await fill(store)
    await until(lambda: store.counters.checkpoints)
    await asyncio.sleep(0.05)
    assert store.counters.checkpoints == 1
    copies = [copy_of(path, name) for name in ("deleted", "flipped")]
    await store.close()
    wal(copies[0]).unlink()
    flip(wal(copies[1]), wal(copies[1]).stat().st_size // 2)
    for copy in copies:
        assert await contents(copy) == records


async def test_losing_unsynced_writes_in_a_power_cut_is_not_reported_as_damage(path):
    store = SqliteStore(path, flush=NEVER, idle=NEVER)
    durable = await store.put("/durable", b"1", expected=0)
    synced_bytes = wal(path).stat().st_size
    await store.put("/soft", b"1", expected=0, durability=Durability.SOFT)
    copy = copy_of(path, "cut")
    await store.close()
    os.truncate(wal(copy), synced_bytes)
    assert await contents(copy) == [durable]


@pytest.mark.parametrize(
    "damage", [lambda file: file.unlink(), lambda file: file.write_bytes(b""), lambda file: flip(file, 3)]
)
async def test_damaged_revision_file_is_written_again(path, damage):
    records = await closed_store(path)
    content = revision_file(path).read_bytes()
    damage(revision_file(path))
    assert await contents(path) == records
    assert revision_file(path).read_bytes() == content


async def test_store_with_a_damaged_index_is_rebuilt_from_its_rows(path):
    records = await closed_store(path)
    data = bytearray(path.read_bytes())
    data[2 * PAGE_SIZE : 3 * PAGE_SIZE] = bytes(PAGE_SIZE)  # The index is the second object in the file.
    path.write_bytes(data)
    store = SqliteStore(path)
    assert "rebuilt" in store.repair
    assert await store.get("/k/003") == records[3]
    await store.close()
    backup.verify(path)


async def test_flipped_bit_in_the_database_is_repaired_or_reported_and_never_served(path):
    records = await closed_store(path)
    data = path.read_bytes()
    revision = revision_file(path).read_bytes()
    rng = random.Random(2)
    offsets = [18, 19, 20, 55, *(rng.randrange(end) for end in [4 * PAGE_SIZE, len(data)] * 30)]
    outcomes = set()
    for offset in offsets:
        shutil.rmtree(path.parent)
        path.parent.mkdir()
        path.write_bytes(data)
        revision_file(path).write_bytes(revision)
        flip(path, offset, rng.randrange(8))
        try:
            store = SqliteStore(path)
        except StoreDamaged:
            outcomes.add("refused")
            continue
        found = (await store.list("")).records
        await store.put("/new", bytes(3000), expected=0)
        await store.close()
        assert [record.key for record in found] == [record.key for record in records], offset
        assert all(record.damage or record in records for record in found), offset
        outcomes.add("marked" if any(record.damage for record in found) else "intact")
    assert outcomes == {"refused", "marked", "intact"}


async def test_restore_never_lowers_the_revision_even_if_the_database_is_lost(path):
    await closed_store(path)
    saved = shutil.copy(path, path.parent.with_name("backup"))
    revisions = []
    for _ in range(3):
        path.unlink()
        restore(f"sqlite://{path}", saved)
        store = SqliteStore(path)
        revisions.append((await store.put("/new", b"1", expected=0)).revision)
        await store.close()
    assert revisions[0] < revisions[1] < revisions[2]


async def test_interrupted_restore_leaves_the_previous_or_the_restored_state(path, monkeypatch):
    saved = await closed_store(path)
    shutil.copy(path, path.with_name("backup"))
    store = SqliteStore(path, idle=NEVER)
    previous = saved + await fill(store, 3, "/later")
    target = copy_of(path, "target")
    await store.close()
    moments = []

    def after_copying(function):
        def call(*args, **kwargs):
            moments.append(copy_of(target, f"moment{len(moments)}"))
            return function(*args, **kwargs)

        return call

    with monkeypatch.context() as patch:
        for name in ("replace", "unlink", "link"):
            patch.setattr(os, name, after_copying(getattr(os, name)))
        restore(f"sqlite://{target}", target.with_name("backup"), keep=target.with_name("kept"))
    states = [await contents(moment) for moment in moments]
    assert all(state in (previous, saved) for state in states)
    assert states[0] == previous
    assert await contents(target) == saved
    assert backup.read_all(target.with_name("kept")).records == previous


@pytest.mark.parametrize("other_keys", [(), ("/other/key",)])
async def test_key_with_a_nul_character_cannot_make_the_store_look_damaged(path, other_keys):
    key = "/roles/a\0b"
    store = SqliteStore(path)
    created = [await store.put(each, b"first", expected=0) for each in (key, *other_keys)]
    await store.close()
    store = SqliteStore(path)
    writes = (store.put(each.key, b"second", expected=0) for each in created)
    results = await asyncio.gather(*writes, return_exceptions=True)
    await store.close()
    assert [type(each) for each in results] == [KeyExists] * len(created)
    assert backup.read(path, key) == b"first"
