"""Tests the SQLite store's guarantees beyond the store contract.

The store must write to disk rarely and must not lose acknowledged data.
"""

import asyncio
import random
import resource
import shutil
import sqlite3

import pytest

from edgekube.api.resource import Durability
from edgekube.apiserver.store.base import Compacted, KeyExists, StoreDamaged, StoreError, StoreUnavailable
from edgekube.apiserver.store.sqlite import SqliteStore, open_store, restore
from edgekube.apiserver.store.sqlite.backup import REVISION_BUMP
from tests.support.memory import container_sizes

NEVER = 3600.0
SOFT = Durability.SOFT
VOLATILE = Durability.VOLATILE


@pytest.fixture
def path(tmp_path):
    return tmp_path / "state.db"


@pytest.fixture
async def store(path):
    store = SqliteStore(path, flush=NEVER)
    yield store
    await store.close()


def files(path):
    """Return the size and modification time of each file in the database's folder."""
    found = {file.name: file.stat() for file in path.parent.iterdir()}
    return {name: (stat.st_size, stat.st_mtime_ns) for name, stat in found.items()}


async def test_concurrent_datastore_writes_are_grouped_into_shared_sqlite_commits(store):
    async def write(index):
        revision = 0
        for step in range(10):
            record = await store.put(f"/k/{index}", b"%d" % step, expected=revision)
            revision = record.revision

    await asyncio.gather(*(write(index) for index in range(64)))
    assert store.counters.writes == 640
    assert store.counters.commits <= 160
    assert store.counters.synced == store.counters.commits


async def test_creating_a_memory_only_key_queries_sqlite_only_if_the_key_may_already_be_on_disk(store, path):
    for name in "abc":
        await store.put(f"/events/{name}", b"1", expected=0, durability=VOLATILE)
    assert store.counters.lookups == 0
    await store.put("/events/old", b"1", expected=0)
    await store.close()
    again = SqliteStore(path, flush=NEVER)
    with pytest.raises(KeyExists):
        await again.put("/events/old", b"2", expected=0, durability=VOLATILE)
    assert again.counters.lookups == 1
    await again.close()


async def test_store_forgets_a_namespace_when_its_last_key_is_deleted(store):
    async def create_and_delete(key):
        record = await store.put(key, b"1", expected=0)
        await store.delete(key, expected=record.revision)

    await store.put("/pods/kept/a", b"1", expected=0)
    for namespace in ("kept", "one", "two"):
        await create_and_delete(f"/pods/{namespace}/b")
    assert container_sizes(store)["WriterThread._folders"] == 1
    with pytest.raises(KeyExists):
        await store.put("/pods/kept/a", b"2", expected=0)


async def test_sqlite_store_writes_nothing_to_disk_for_reads_and_rejected_writes(store, path):
    record = await store.put("/k", b"1", expected=0)
    commits = store.counters.commits
    before = files(path)
    for _ in range(3):
        await store.get("/k")
        await store.list("/")
        await store.revision()
        with pytest.raises(StoreError):
            await store.put("/k", b"2", expected=record.revision + 1)
        with pytest.raises(StoreError):
            await store.delete("/none", expected=1)
    assert store.counters.commits == commits
    assert files(path) == before


async def test_opening_and_reading_the_store_commits_nothing(path):
    for _ in range(3):
        store = SqliteStore(path)
        await store.list("/")
        assert store.counters.commits == 0
        await store.close()


async def test_sqlite_store_syncs_a_deletion_to_disk_before_returning(store):
    record = await store.put("/k", b"0", expected=0)
    synced = store.counters.synced
    await store.delete("/k", expected=record.revision)
    assert store.counters.synced == synced + 1


async def test_datastore_writes_with_deferred_fsync_are_not_synced_individually(store):
    await store.put("/k", b"0", expected=0)
    synced = store.counters.synced
    for index in range(5):
        await store.put(f"/soft/{index}", b"1", expected=0, durability=SOFT)
    assert store.counters.synced == synced
    assert store.counters.flushes == 0


async def test_sqlite_store_syncs_a_write_with_deferred_fsync_exactly_once_after_the_flush_delay(path):
    store = SqliteStore(path, flush=0.01)
    try:
        await store.put("/k", b"0", expected=0)
        await store.put("/soft", b"1", expected=0, durability=SOFT)
        while not store.counters.flushes:
            await asyncio.sleep(0.005)
        commits = store.counters.commits
        before = files(path)
        await asyncio.sleep(0.05)
        assert store.counters.flushes == 1
        assert (store.counters.commits, files(path)) == (commits, before)
    finally:
        await store.close()


async def test_durable_datastore_write_also_syncs_earlier_writes_whose_fsync_was_deferred(store):
    await store.put("/k", b"0", expected=0)
    await store.put("/soft", b"1", expected=0, durability=SOFT)
    assert store._writer._unsynced_since
    await store.put("/durable", b"1", expected=0)
    assert not store._writer._unsynced_since


async def test_many_memory_only_writes_need_only_one_sqlite_commit_to_reserve_revisions(store):
    revision = 0
    for step in range(100):
        record = await store.put("/lease", b"%d" % step, expected=revision, durability=VOLATILE)
        revision = record.revision
    await store.delete("/lease", expected=revision, durability=VOLATILE)
    assert store.counters.commits == 1
    assert store.counters.synced == 1, "an unsynced reservation lets revisions repeat after a power cut"


async def test_deleting_a_memory_only_key_needs_no_sqlite_commit(store):
    record = await store.put("/lease", b"1", expected=0, durability=VOLATILE)
    commits = store.counters.commits
    await store.delete("/lease", expected=record.revision)
    assert store.counters.commits == commits


async def test_store_restart_keeps_persisted_keys_drops_memory_only_keys_and_increases_the_revision(path):
    store = SqliteStore(path)
    await store.put("/durable", b"1", expected=0)
    await store.put("/soft", b"2", expected=0, durability=SOFT)
    last = await store.put("/volatile", b"3", expected=0, durability=VOLATILE)
    await store.close()
    store = SqliteStore(path)
    try:
        assert [record.key for record in (await store.list("/")).records] == ["/durable", "/soft"]
        assert await store.revision() > last.revision
        with pytest.raises(Compacted):
            await anext(store.watch("/", after=last.revision))
    finally:
        await store.close()


async def test_revision_saved_in_the_sqlite_database_is_never_lower_than_the_current_store_revision(
    path, monkeypatch
):
    monkeypatch.setattr("edgekube.apiserver.store.sqlite.writer.REVISION_BLOCK", 10)
    store = SqliteStore(path)
    revision = 0
    for step in range(35):
        record = await store.put("/k", b"%d" % step, expected=revision, durability=VOLATILE)
        revision = record.revision
        with sqlite3.connect(path) as other:
            assert other.execute("SELECT reserved FROM meta").fetchone()[0] >= revision
        other.close()
    assert 3 <= store.counters.commits <= 5
    await store.close()


async def test_store_reports_a_full_disk_and_recovers(store):
    record = await store.put("/k", b"1", expected=0)
    lease = await store.put("/lease", b"1", expected=0, durability=VOLATILE)
    connection = store._writer.connection
    await store._run_on_writer(lambda _: connection.execute("PRAGMA max_page_count = 1"))
    results = await asyncio.gather(
        store.put("/k", b"x" * 100_000, expected=record.revision),
        store.put("/lease", b"2", expected=lease.revision, durability=VOLATILE),
        store.put("/new", b"x" * 100_000, expected=0, durability=SOFT),
        return_exceptions=True,
    )
    assert isinstance(results[0], StoreUnavailable)
    assert isinstance(results[0].__cause__, sqlite3.Error)
    assert results[1].value == b"2"
    assert isinstance(results[2], StoreUnavailable)
    assert await store.get("/k") == record
    await store._run_on_writer(lambda _: connection.execute("PRAGMA max_page_count = 1000000"))
    again = await store.put("/k", b"y" * 100_000, expected=record.revision)
    assert again.revision > results[1].revision
    assert await store.get("/new") is None


async def test_store_reports_an_io_error_and_recovers(store, path):
    record = await store.put("/k", b"1", expected=0)
    wal = path.with_name("state.db-wal")
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (wal.stat().st_size + 2000, limits[1]))
    try:
        with pytest.raises(StoreUnavailable):
            await store.put("/k", b"x" * 100_000, expected=record.revision)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert await store.get("/k") == record
    await store.put("/k", b"x" * 100_000, expected=record.revision)
    assert (await store.get("/k")).value == b"x" * 100_000


async def test_database_that_is_in_use_cannot_be_opened_again(store, path):
    with pytest.raises(StoreUnavailable, match="in use"):
        SqliteStore(path)
    await store.put("/k", b"1", expected=0)


def make_text(path):
    path.write_text("not a database at all, but long enough to have a header that SQLite may look at")


def make_foreign(path):
    connection = sqlite3.connect(path)
    connection.execute("CREATE TABLE t (x)")
    connection.close()


async def make_newer(path):
    store = SqliteStore(path)
    await store.close()
    connection = sqlite3.connect(path)
    connection.execute("PRAGMA user_version = 99")
    connection.close()


@pytest.mark.parametrize(
    ("make", "message"),
    [(make_text, "not a database"), (make_foreign, "not a store"), (make_newer, "another version")],
)
async def test_store_rejects_files_that_are_not_a_compatible_database(path, make, message):
    pending = make(path)
    if pending is not None:
        await pending
    for _ in range(2):  # The second attempt shows that the first one released the lock.
        with pytest.raises(StoreDamaged, match=message):
            SqliteStore(path)


@pytest.mark.parametrize("url", ["sqlite://", "sqlite:///", "sqlite://host/path"])
def test_sqlite_url_without_a_local_path_is_rejected(url):
    with pytest.raises(StoreUnavailable):
        open_store(url)


async def test_database_and_snapshot_files_are_accessible_only_to_their_owner(store, path):
    await store.put("/secret", b"1", expected=0)
    await store.snapshot(path.parent / "backup.db")
    for file in path.parent.iterdir():
        assert file.stat().st_mode & 0o077 == 0, file


async def test_sqlite_restore_bumps_the_revision_and_never_overwrites_a_database(store, path, tmp_path):
    record = await store.put("/k", b"1", expected=0)
    revision = await store.snapshot(tmp_path / "backup.db")
    later = await store.put("/k", b"2", expected=record.revision)
    target = tmp_path / "elsewhere" / "new.db"
    restore(f"sqlite://{target}", tmp_path / "backup.db")
    copy = SqliteStore(target)
    try:
        assert await copy.get("/k") == record
        assert await copy.revision() > max(later.revision, revision + REVISION_BUMP - 1)
        with pytest.raises(Compacted):
            await anext(copy.watch("/", after=later.revision))
    finally:
        await copy.close()
    with pytest.raises(StoreError, match="exists"):
        restore(f"sqlite://{target}", tmp_path / "backup.db")
    with pytest.raises(StoreUnavailable, match="in use"):
        restore(f"sqlite://{path}", tmp_path / "backup.db")


async def test_sqlite_restore_rejects_files_that_are_not_snapshots(tmp_path):
    target = f"sqlite://{tmp_path / 'new.db'}"
    with pytest.raises(StoreError, match="no such file"):
        restore(target, tmp_path / "none")
    make_text(tmp_path / "text")
    with pytest.raises(StoreUnavailable, match="not a database"):
        restore(target, tmp_path / "text")
    make_foreign(tmp_path / "foreign")
    with pytest.raises(StoreUnavailable, match="not a store"):
        restore(target, tmp_path / "foreign")
    assert not (tmp_path / "new.db").exists()


async def test_snapshot_taken_during_writes_is_consistent_with_its_revision(store, tmp_path):
    """A snapshot contains every write up to its revision and no later write."""
    revisions = {}

    async def write(index):
        for step in range(20):
            record = await store.put(f"/k/{index}/{step}", random.randbytes(2000), expected=0)
            revisions[record.key] = record.revision

    writers = [asyncio.ensure_future(write(index)) for index in range(4)]
    while len(revisions) < 20:
        await asyncio.sleep(0)
    revision = await store.snapshot(tmp_path / "backup.db")
    await asyncio.gather(*writers)
    copy = SqliteStore(tmp_path / "backup.db")
    try:
        found = {record.key: record.revision for record in (await copy.list("/")).records}
    finally:
        await copy.close()
    assert found == {key: value for key, value in revisions.items() if value <= revision}
    assert len(found) >= 20


async def test_truncated_write_ahead_log_recovers_to_an_earlier_consistent_state(store, path, tmp_path):
    """A power cut may lose the unsynced end of the log, but never something in the middle."""
    expected = []
    for step in range(12):
        before = expected[-4].revision if step >= 4 else 0
        durability = SOFT if step >= 4 else Durability.DURABLE
        value = random.randbytes(1500)
        expected.append(await store.put(f"/k/{step % 4}", value, expected=before, durability=durability))
    states = [{record.key: record for record in expected[:count]} for count in range(len(expected) + 1)]
    wal = path.with_name("state.db-wal").read_bytes()
    seen = set()
    for number, length in enumerate(range(0, len(wal) + 1, 1700)):
        torn = tmp_path / f"torn{number}.db"
        shutil.copy(path, torn)
        torn.with_name(torn.name + "-wal").write_bytes(wal[:length])
        copy = SqliteStore(torn)
        found = {record.key: record for record in (await copy.list("/")).records}
        await copy.close()
        assert found in states
        seen.add(states.index(found))
    assert len(seen) > 3


@pytest.mark.parametrize("seconds", [0.01, 3600])
async def test_deferred_datastore_writes_reach_the_disk_after_the_flush_delay_or_on_close(
    tmp_path, monkeypatch, seconds
):
    monkeypatch.setattr("edgekube.apiserver.store.sqlite.writer.DEFER_SECONDS", seconds)
    store = SqliteStore(tmp_path / "state.db")
    gone = await store.put("/gone", b"x", expected=0, durability=Durability.DEFERRED)
    await store.delete("/gone", expected=gone.revision)
    record = await store.put("/a", b"old", expected=0)
    commits = store.counters.commits
    record = await store.put("/a", b"new", expected=record.revision, durability=Durability.DEFERRED)
    async with asyncio.timeout(20):
        while store.counters.commits != commits + (seconds < 1):
            await asyncio.sleep(0.01)
    await store.close()
    store = SqliteStore(tmp_path / "state.db")
    assert list((await store.list("/")).records) == [record]
    await store.close()
