"""Contract tests for the store interface.

They run against the in-memory, SQLite and encrypted stores, and against a real etcd.
"""

import asyncio
import itertools
import os
import tempfile
import tracemalloc
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import pytest
from hypothesis import HealthCheck, settings
from hypothesis import strategies as st
from hypothesis.stateful import (
    Bundle,
    RuleBasedStateMachine,
    initialize,
    invariant,
    rule,
    run_state_machine_as_test,
)

from edgekube.api.resource import Durability
from edgekube.apiserver.store.base import (
    Compacted,
    FutureRevision,
    KeyExists,
    Record,
    RevisionMismatch,
    StoreUnavailable,
)
from edgekube.apiserver.store.encryption import EncryptedStore, ValueCipher
from edgekube.apiserver.store.etcd.messages import RANGE, CompactionRequest
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.apiserver.store.sqlite import SqliteStore, backup
from edgekube.apiserver.store.write_monitor import WriteMonitor
from edgekube.lib.formats.protobuf import Message
from tests.support.etcd_cluster import running_etcd
from tests.support.memory import reference_cycles

HISTORY = 20


def memory(_folder):
    return MemoryStore(changes=HISTORY)


def sqlite(folder):
    return SqliteStore(folder / "state.db", changes=HISTORY)


def encrypted(folder):
    return EncryptedStore(sqlite(folder), ValueCipher({"new": bytes(32), "old": bytes(range(32))}), ("/",))


def monitored(folder):
    return WriteMonitor(memory(folder), key="/health", file=folder / "file")


ADAPTERS = {"memory": memory, "monitored": monitored, "sqlite": sqlite, "encrypted": encrypted}


@pytest.fixture(scope="module")
def etcd(tmp_path_factory):
    """Run a one-member etcd cluster. `make system-test SUITE=high_availability` uses three members."""
    with running_etcd(tmp_path_factory.mktemp("etcd"), int(os.environ.get("ETCD_MEMBERS", "1"))) as cluster:
        yield cluster


@pytest.fixture(params=[*ADAPTERS, "etcd"])
def open_store(request):
    if request.param == "etcd":
        etcd = request.getfixturevalue("etcd")
        return lambda _folder: etcd.store(changes=HISTORY)
    return ADAPTERS[request.param]


@pytest.fixture
async def store(open_store, tmp_path):
    store = open_store(tmp_path)
    yield store
    await store.close()


@pytest.fixture(params=Durability)
def durability(request):
    return request.param


async def take(iterator, count):
    """Read batches from a watch until at least `count` changes have arrived."""
    changes = []
    while len(changes) < count:
        changes += await anext(iterator)
    return changes


async def test_key_value_store_get_returns_the_record_that_put_wrote(store, durability):
    before = await store.revision()
    record = await store.put("/a/x", b"1", expected=0, durability=durability)
    assert record == Record("/a/x", b"1", record.revision, record.revision)
    assert record.revision > before
    assert await store.get("/a/x") == record
    assert await store.revision() == record.revision


async def test_store_get_returns_none_for_a_missing_key(store):
    assert await store.get("/nothing") is None


async def test_store_update_keeps_the_create_revision(store, durability):
    first = await store.put("/a/x", b"1", expected=0, durability=durability)
    second = await store.put("/a/x", b"2", expected=first.revision, durability=durability)
    assert second.create_revision == first.create_revision
    assert second.revision > first.revision
    assert (await store.get("/a/x")).value == b"2"


async def test_creating_an_existing_store_key_raises_key_exists(store, durability):
    first = await store.put("/a/x", b"1", expected=0, durability=durability)
    with pytest.raises(KeyExists) as caught:
        await store.put("/a/x", b"2", expected=0, durability=durability)
    assert caught.value.current == first
    assert await store.revision() == first.revision


async def test_rejected_store_write_leaves_no_reference_cycle(store):
    await store.put("/a/x", b"1", expected=0)
    with reference_cycles() as cycles:
        # The store's thread may still refer to the last write, which would hide its cycle.
        for _ in range(3):
            with pytest.raises(KeyExists):
                await store.put("/a/x", b"2", expected=0)
    assert not cycles


async def test_store_update_with_a_stale_revision_raises_revision_mismatch(store, durability):
    first = await store.put("/a/x", b"1", expected=0, durability=durability)
    second = await store.put("/a/x", b"2", expected=first.revision, durability=durability)
    with pytest.raises(RevisionMismatch) as caught:
        await store.put("/a/x", b"3", expected=first.revision, durability=durability)
    assert caught.value.current == second


async def test_updating_a_missing_store_key_raises_revision_mismatch(store):
    with pytest.raises(RevisionMismatch) as caught:
        await store.put("/a/x", b"1", expected=7)
    assert caught.value.current is None


async def test_store_delete_requires_the_current_revision_and_returns_the_last_value(store, durability):
    first = await store.put("/a/x", b"1", expected=0, durability=durability)
    with pytest.raises(RevisionMismatch):
        await store.delete("/a/x", expected=first.revision + 1, durability=durability)
    deleted = await store.delete("/a/x", expected=first.revision, durability=durability)
    assert (deleted.value, deleted.create_revision) == (b"1", first.create_revision)
    assert deleted.revision > first.revision
    assert await store.get("/a/x") is None
    with pytest.raises(RevisionMismatch) as caught:
        await store.delete("/a/x", expected=deleted.revision, durability=durability)
    assert caught.value.current is None


async def test_recreated_store_key_gets_a_new_create_revision(store, durability):
    first = await store.put("/a/x", b"1", expected=0, durability=durability)
    await store.delete("/a/x", expected=first.revision, durability=durability)
    again = await store.put("/a/x", b"2", expected=0, durability=durability)
    assert again.create_revision == again.revision


async def test_store_key_can_be_updated_and_deleted_with_any_combination_of_durability_levels(store):
    for first, second, third in itertools.product(Durability, repeat=3):
        one = await store.put("/a/x", b"1", expected=0, durability=first)
        two = await store.put("/a/x", b"2", expected=one.revision, durability=second)
        assert await store.get("/a/x") == two
        assert (await store.list("/a/")).records == [two]
        gone = await store.delete("/a/x", expected=two.revision, durability=third)
        assert gone.value == b"2"
        assert await store.get("/a/x") is None
        assert not (await store.list("/a/")).records


async def test_store_list_returns_only_keys_with_the_prefix_in_key_order(store):
    mixed = {"/a/c": Durability.DURABLE, "/a/a": Durability.VOLATILE, "/a/b": Durability.SOFT}
    for key, durability in {**mixed, "/b/a": Durability.DURABLE, "/a": Durability.DURABLE}.items():
        await store.put(key, key.encode(), expected=0, durability=durability)
    page = await store.list("/a/")
    assert [record.key for record in page.records] == ["/a/a", "/a/b", "/a/c"]
    assert page.revision == await store.revision()
    assert (page.more, page.remaining) == (False, 0)


async def test_store_list_paginates_and_reports_the_remaining_count(store):
    for index in range(7):
        durability = Durability.VOLATILE if index % 3 else Durability.DURABLE
        await store.put(f"/a/{index}", b"", expected=0, durability=durability)
    await store.put("/b/0", b"", expected=0)
    first = await store.list("/a/", limit=3)
    assert [record.key for record in first.records] == ["/a/0", "/a/1", "/a/2"]
    assert (first.more, first.remaining) == (True, 4)
    second = await store.list("/a/", limit=4, after="/a/2")
    assert [record.key for record in second.records] == ["/a/3", "/a/4", "/a/5", "/a/6"]
    assert not second.more
    assert not (await store.list("/a/", after="/a/6")).records


async def test_store_list_at_an_earlier_revision_returns_the_earlier_state(store):
    one = await store.put("/a/x", b"1", expected=0)
    kept = await store.put("/a/k", b"k", expected=0, durability=Durability.VOLATILE)
    past_revision = await store.revision()
    two = await store.put("/a/x", b"2", expected=one.revision)
    await store.put("/a/y", b"y", expected=0)
    await store.delete("/a/k", expected=kept.revision)
    page = await store.list("/a/", revision=past_revision)
    assert page.records == [kept, one]
    assert page.revision == past_revision
    paged = await store.list("/a/", revision=past_revision, limit=1)
    assert paged.records == [kept]
    assert (paged.more, paged.remaining) == (True, 1)
    assert (await store.list("/a/", revision=two.revision, after="/a/k")).records == [two]


async def test_store_list_fails_for_a_compacted_or_future_revision(store):
    record = await store.put("/a/x", b"0", expected=0)
    past_revision = record.revision
    for _ in range(HISTORY + 1):
        record = await store.put("/a/x", b"1", expected=record.revision)
    with pytest.raises(Compacted):
        await store.list("/a/", revision=past_revision)
    with pytest.raises(FutureRevision):
        await store.list("/a/", revision=record.revision + 1)


async def test_store_watch_replays_history_and_continues_with_new_changes(store, durability):
    start = await store.revision()
    one = await store.put("/a/x", b"1", expected=0, durability=durability)
    await store.put("/b/x", b"other", expected=0, durability=durability)
    async with aclosing(store.watch("/a/", after=start)) as changes:
        (first,) = await take(changes, 1)
        two = await store.put("/a/x", b"2", expected=one.revision, durability=durability)
        gone = await store.delete("/a/x", expected=two.revision, durability=durability)
        second, third = await take(changes, 2)
    assert (first.record, first.previous, first.deleted) == (one, None, False)
    assert (second.record, second.previous, second.deleted) == (two, one, False)
    assert (third.record, third.previous, third.deleted) == (gone, two, True)
    assert third.record.value == b"2"


async def test_store_watch_starts_after_the_given_revision(store):
    one = await store.put("/a/x", b"1", expected=0)
    two = await store.put("/a/x", b"2", expected=one.revision)
    async with aclosing(store.watch("/a/", after=one.revision)) as changes:
        assert [change.record for change in await take(changes, 1)] == [two]


async def test_store_watcher_is_notified_by_the_time_a_write_returns(store):
    async with aclosing(store.watch("/a/", after=await store.revision())) as changes:
        waiting = asyncio.ensure_future(anext(changes))
        await asyncio.sleep(0)
        record = await store.put("/a/x", b"1", expected=0)
        # The change is already queued. The watcher only needs to be scheduled by the event loop.
        for _ in range(3):
            await asyncio.sleep(0)
        assert waiting.done()
        assert [change.record for change in waiting.result()] == [record]


async def test_store_watch_from_a_compacted_revision_raises_compacted(store):
    start = await store.revision()
    record = await store.put("/a/x", b"0", expected=0)
    for _ in range(HISTORY):
        record = await store.put("/a/x", b"1", expected=record.revision)
    with pytest.raises(Compacted) as caught:
        await anext(store.watch("/a/", after=start))
    async with aclosing(store.watch("/a/", after=caught.value.oldest)) as changes:
        assert len(await take(changes, HISTORY)) == HISTORY


async def test_store_watcher_that_falls_behind_the_history_gets_a_compacted_error(store):
    async with aclosing(store.watch("/a/", after=await store.revision())) as changes:
        record = await store.put("/a/x", b"0", expected=0)
        assert len(await take(changes, 1)) == 1
        for _ in range(HISTORY + 1):
            record = await store.put("/a/x", b"1", expected=record.revision)
        with pytest.raises(Compacted):
            await anext(changes)


async def test_writes_to_other_prefixes_do_not_expire_a_store_watch(store):
    async with aclosing(store.watch("/a/", after=await store.revision())) as changes:
        waiting = asyncio.ensure_future(anext(changes))
        await asyncio.sleep(0)
        other = await store.put("/b/x", b"0", expected=0)
        for _ in range(2 * HISTORY):
            other = await store.put("/b/x", b"1", expected=other.revision)
        mine = await store.put("/a/x", b"1", expected=0)
        assert [change.record for change in await waiting] == [mine]


async def test_store_watch_can_be_canceled(store):
    waiting = asyncio.ensure_future(anext(store.watch("/a/", after=await store.revision())))
    await asyncio.sleep(0)
    waiting.cancel()
    with pytest.raises(asyncio.CancelledError):
        await waiting
    await store.put("/a/x", b"1", expected=0)


async def test_store_watch_delivers_concurrent_writes_once_and_in_revision_order(store):
    """The records that the writers get back must also match the watch events."""
    seen = []
    start = await store.revision()

    async def watch():
        async for batch in store.watch("/a/", after=start):
            seen.extend(batch)

    async def write(index):
        record = None
        for step in range(5):
            durability = list(Durability)[(index + step) % len(Durability)]
            expected = record.revision if record else 0
            record = await store.put(
                f"/a/{index % 4}/{index}", b"%d" % step, expected=expected, durability=durability
            )
            answers.append(record)

    answers = []
    watcher = asyncio.ensure_future(watch())
    await asyncio.sleep(0)
    await asyncio.gather(*(write(index) for index in range(3)))
    while len(seen) < 15:
        await asyncio.sleep(0)
    watcher.cancel()
    revisions = [change.record.revision for change in seen]
    assert revisions == sorted(set(revisions))
    assert sorted(answers, key=lambda record: record.revision) == [change.record for change in seen]


async def test_exactly_one_of_several_concurrent_creates_of_a_store_key_succeeds(store, durability):
    results = await asyncio.gather(
        *(store.put("/a/x", b"%d" % index, expected=0, durability=durability) for index in range(8)),
        return_exceptions=True,
    )
    winners = [result for result in results if isinstance(result, Record)]
    assert len(winners) == 1
    assert all(
        isinstance(result, KeyExists) and result.current == winners[0]
        for result in results
        if result not in winners
    )
    assert await store.get("/a/x") == winners[0]


async def test_store_stays_usable_after_a_write_is_canceled(store):
    writer = asyncio.ensure_future(store.put("/a/x", b"1", expected=0))
    await asyncio.sleep(0)
    writer.cancel()
    await asyncio.gather(writer, return_exceptions=True)
    record = await store.put("/a/y", b"2", expected=0)
    assert await store.get("/a/y") == record


async def test_store_snapshot_can_be_opened_as_a_sqlite_store(store, tmp_path):
    one = await store.put("/a/x", b"1", expected=0)
    path = tmp_path / "backup.db"
    revision = await store.snapshot(path)
    assert revision == one.revision
    await store.put("/a/y", b"2", expected=0)
    copy = SqliteStore(path)
    if isinstance(store, EncryptedStore):
        copy = EncryptedStore(copy, store.cipher, ("/",))
    try:
        assert [record.value for record in (await copy.list("/")).records] == [b"1"]
        assert await copy.revision() > revision
    finally:
        await copy.close()


async def test_store_snapshot_overwrites_an_older_snapshot_file(store, tmp_path):
    one = await store.put("/a/x", b"1", expected=0)
    await store.snapshot(tmp_path / "backup.db")
    await store.delete("/a/x", expected=one.revision)
    await store.snapshot(tmp_path / "backup.db")
    copy = SqliteStore(tmp_path / "backup.db")
    try:
        assert not (await copy.list("/")).records
    finally:
        await copy.close()


async def test_snapshot_to_an_unwritable_path_fails_and_leaves_the_store_usable(store, tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(StoreUnavailable):
        await store.snapshot(tmp_path / "file" / "backup.db")
    await store.put("/a/x", b"1", expected=0)


async def test_closed_store_raises_store_unavailable_and_ends_its_watches(store):
    watch = store.watch("/", after=await store.revision())
    waiting = asyncio.ensure_future(anext(watch))
    await asyncio.sleep(0)
    await store.close()
    await store.close()
    for call in (store.get("/x"), store.list("/"), store.put("/x", b"", expected=0), store.revision()):
        with pytest.raises(StoreUnavailable):
            await call
    with pytest.raises(StopAsyncIteration):
        await waiting


KEYS = st.sampled_from(
    ["/a/", "/a/a", "/a/b", "/a/b/c", "/b/", "/b/a", "/a-/x", "/a", "/é/☃", "/a/\U0001f600"]
)
PREFIXES = st.sampled_from(["", "/", "/a", "/a/", "/b/", "/a/b", "/é", "/zzz"])


class StoreMachine(RuleBasedStateMachine):
    """Compares a store with a model that consists of a dict, a revision counter and a change log."""

    open_store = staticmethod(memory)
    keys = Bundle("keys")

    def __init__(self):
        super().__init__()
        self.runner = asyncio.Runner()
        self.folder = tempfile.TemporaryDirectory()

    @initialize()
    def open(self):
        self.store = self.runner.run(self.opened())
        self.model = {}
        self.states = {}
        self.log = []
        self.revision = self.runner.run(self.store.revision())
        self.states[self.revision] = {}
        self.start = self.revision

    async def opened(self):
        return self.open_store(Path(self.folder.name))

    def accept(self, record):
        assert record.revision > self.revision
        self.revision = record.revision

    @rule(
        key=KEYS, value=st.binary(max_size=3000), stale=st.booleans(), durability=st.sampled_from(Durability)
    )
    def put(self, key, value, stale, durability):
        current = self.model.get(key)
        expected = (current.revision if current else 0) + stale
        if stale:
            with pytest.raises(RevisionMismatch) as caught:
                self.runner.run(self.store.put(key, value, expected=expected, durability=durability))
            assert caught.value.current == current
            return
        record = self.runner.run(self.store.put(key, value, expected=expected, durability=durability))
        self.accept(record)
        assert record == Record(
            key, value, record.revision, current.create_revision if current else record.revision
        )
        self.model[key] = record
        self.record_change((record, current, False), durability)

    @rule(key=KEYS, durability=st.sampled_from(Durability))
    def delete(self, key, durability):
        current = self.model.get(key)
        if current is None:
            with pytest.raises(RevisionMismatch):
                self.runner.run(self.store.delete(key, expected=self.revision, durability=durability))
            return
        record = self.runner.run(self.store.delete(key, expected=current.revision, durability=durability))
        self.accept(record)
        del self.model[key]
        self.record_change((record, current, True), durability)

    def record_change(self, change, _durability):
        self.states[self.revision] = dict(self.model)
        self.log.append(change)

    @rule(key=KEYS)
    def get(self, key):
        assert self.runner.run(self.store.get(key)) == self.model.get(key)

    @rule(
        prefix=PREFIXES,
        limit=st.integers(0, 4),
        after=st.one_of(st.just(""), KEYS),
        back=st.integers(0, HISTORY + 2),
    )
    def list(self, prefix, limit, after, back):
        past_revision = sorted(self.states)[-1 - min(back, len(self.states) - 1)]
        requested_revision = 0 if past_revision == self.revision else past_revision
        try:
            page = self.runner.run(
                self.store.list(prefix, limit=limit, after=after, revision=requested_revision)
            )
        except Compacted:
            assert back >= HISTORY
            return
        state = self.states[past_revision]
        expected = [state[key] for key in sorted(state) if key.startswith(prefix) and key > after]
        expected_page = expected[:limit] if limit else expected
        assert list(page.records) == expected_page
        assert (page.revision, page.more) == (past_revision, len(expected_page) < len(expected))
        assert page.remaining == len(expected) - len(expected_page)

    @rule(prefix=PREFIXES, back=st.integers(0, HISTORY))
    def watch(self, prefix, back):
        floor = self.log[-1 - back][0].revision if back < len(self.log) else self.start
        expected = [
            change for change in self.log if change[0].revision > floor and change[0].key.startswith(prefix)
        ]
        seen = self.runner.run(self.collect(prefix, floor, len(expected)))
        assert [(change.record, change.previous, change.deleted) for change in seen] == expected

    async def collect(self, prefix, after, count):
        if not count:
            return []
        async with aclosing(self.store.watch(prefix, after=after)) as changes:
            return await take(changes, count)

    @invariant()
    def revision_is_the_last_change(self):
        if hasattr(self, "store"):
            assert self.runner.run(self.store.revision()) == self.revision

    def teardown(self):
        if hasattr(self, "store"):
            self.runner.run(self.store.close())
        self.runner.close()
        self.folder.cleanup()


class SqliteMachine(StoreMachine):
    """Adds restarts to the model. A restart loses volatile values and keeps all others.

    A deferred write saves the value that its key has when the store closes, even if that value is volatile.
    """

    open_store = staticmethod(sqlite)

    def __init__(self):
        super().__init__()
        self.stored = {}
        self.deferred_keys = set()

    def record_change(self, change, durability):
        super().record_change(change, durability)
        record, _, deleted = change
        if deleted:
            self.stored.pop(record.key, None)
            return
        if durability is Durability.DEFERRED:
            self.deferred_keys.add(record.key)
        if durability is not Durability.VOLATILE or record.key in self.deferred_keys:
            self.stored[record.key] = record

    @rule()
    def restart(self):
        self.runner.run(self.store.close())
        before = self.revision
        wrote = bool(self.log)
        self.store = self.runner.run(self.opened())
        self.revision = self.start = self.runner.run(self.store.revision())
        assert self.revision > before if wrote else self.revision == before
        records = self.runner.run(self.store.list("")).records
        assert list(records) == [self.stored[key] for key in sorted(self.stored)]
        self.model = dict(self.stored)
        self.deferred_keys = set()
        self.states = {self.revision: dict(self.model)}
        self.log = []
        with pytest.raises(Compacted):
            self.runner.run(self.collect("", self.revision - 1, 1))


CHECKS = settings(
    max_examples=30, stateful_step_count=40, deadline=None, suppress_health_check=[HealthCheck.too_slow]
)
TestMemoryStateful = StoreMachine.TestCase
TestMemoryStateful.settings = CHECKS
TestSqliteStateful = SqliteMachine.TestCase
TestSqliteStateful.settings = settings(CHECKS, max_examples=15)


def test_etcd_store_matches_the_reference_model_under_random_operations(etcd):
    class EtcdMachine(StoreMachine):
        open_store = staticmethod(lambda _folder: etcd.store(changes=HISTORY))

    run_state_machine_as_test(EtcdMachine, settings=settings(CHECKS, max_examples=5 * len(etcd.members)))


@asynccontextmanager
async def etcd_store(etcd, prefix=""):
    store = etcd.store(prefix)
    try:
        yield store
    finally:
        await store.close()


async def test_etcd_snapshot_does_not_hold_the_store_in_memory(etcd, tmp_path):
    async with etcd_store(etcd) as store:
        for number in range(100):
            await store.put(f"/a/{number}", b"small", expected=0)
            await store.put(f"/b/{number}", bytes(200_000), expected=0)
        tracemalloc.start()
        try:
            await store.snapshot(tmp_path / "copy")
            peak = tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()
    assert peak < 10_000_000
    assert len(backup.read_all(tmp_path / "copy").records) == 200


async def compact(store):
    await store.client.call_once("KV/Compact", CompactionRequest(await store.revision()), reply=Message)


def before_each_page(monkeypatch, store, action):
    """Run `action(number)` before each request for a range of keys. Fail if the requests do not end."""
    call = store.client.call
    numbers = itertools.count()

    async def interfere(method, request, **options):
        if method == RANGE and request.range_end:
            number = next(numbers)
            assert number < 40, "the read does not end"
            await action(number)
        return await call(method, request, **options)

    monkeypatch.setattr(store.client, "call", interfere)


async def read_snapshot(store, folder):
    await store.snapshot(folder / "copy")
    backup.verify(folder / "copy")
    return backup.read_all(folder / "copy").records


async def read_list(store, _folder):
    return (await store.list("/a/")).records


async def read_page(store, _folder):
    return (await store.list("/a/", limit=500)).records


async def read_export(store, _folder):
    return (await store.export()).records


@pytest.mark.parametrize("read", [read_snapshot, read_list, read_page, read_export])
@pytest.mark.parametrize("first_compaction", [0, 2, 1000])
async def test_etcd_read_returns_one_revision_while_another_server_writes_and_compacts(
    etcd, tmp_path, monkeypatch, read, first_compaction
):
    async with etcd_store(etcd, f"/{tmp_path}") as store, etcd_store(etcd, f"/{tmp_path}") as other:
        records = [await store.put(f"/a/{number:02}", b"old", expected=0) for number in range(30)]
        current = {record.key: record.revision for record in records}

        async def change_and_compact(number):
            for key in ("/a/00", "/a/28", f"/a/{number * 7 % 28:02}", f"/a/{number * 5:02}-new"):
                current[key] = (await other.put(key, b"new", expected=current.get(key, 0))).revision
            for key in ("/a/29", f"/a/{27 - number:02}"):
                if key in current:
                    await other.delete(key, expected=current.pop(key))
            await store.revision()
            if number >= first_compaction:
                await compact(other)

        before_each_page(monkeypatch, store, change_and_compact)
        assert await read(store, tmp_path) == records


async def test_etcd_pages_keep_their_limit_and_miss_no_key_after_a_compaction(etcd, monkeypatch):
    async with etcd_store(etcd) as store:
        records = [await store.put(f"/a/{number}", b"old", expected=0) for number in range(6)]

        async def delete_all_and_compact(number):
            if not number:
                for record in records:
                    await store.delete(record.key, expected=record.revision)
                await compact(store)

        before_each_page(monkeypatch, store, delete_all_and_compact)
        first = await store.list("/a/", limit=4)
        second = await store.list("/a/", limit=4, after="/a/3", revision=first.revision)
        assert (first.records, first.more, first.remaining) == (records[:4], True, 2)
        assert (second.records, second.more, second.remaining) == (records[4:], False, 0)


async def test_etcd_snapshot_ends_although_keys_are_created_faster_than_it_reads(etcd, tmp_path, monkeypatch):
    async with etcd_store(etcd) as store:
        records = [await store.put(key, b"old", expected=0) for key in ("/a", "/z")]

        async def create_and_compact(number):
            for index in range(10):
                await store.put(f"/m/{number:02}/{index}", b"new", expected=0)
            await compact(store)

        before_each_page(monkeypatch, store, create_and_compact)
        assert await read_snapshot(store, tmp_path) == records


@pytest.mark.parametrize("interruptions", [2, 100])
async def test_etcd_snapshot_starts_again_if_the_watch_has_missed_changes(
    etcd, tmp_path, monkeypatch, interruptions
):
    async with etcd_store(etcd, f"/{tmp_path}") as store, etcd_store(etcd, f"/{tmp_path}") as other:
        records = [await store.put("/a", b"old", expected=0)]
        stream = store.client.stream
        is_connected = asyncio.Event()

        async def stream_when_connected(*arguments, **options):
            await is_connected.wait()
            async with aclosing(stream(*arguments, **options)) as responses:
                async for response in responses:
                    yield response

        async def change_while_disconnected(number):
            if number < interruptions:
                is_connected.clear()
                store.client.close()
                for _ in range(2):
                    records[0] = await other.put("/a", b"new", expected=records[0].revision)
                await compact(other)
                is_connected.set()

        monkeypatch.setattr(store.client, "stream", stream_when_connected)
        before_each_page(monkeypatch, store, change_while_disconnected)
        if interruptions == 100:
            with pytest.raises(StoreUnavailable, match="cannot keep up"):
                await store.snapshot(tmp_path / "copy")
            assert not list(tmp_path.iterdir())
            monkeypatch.undo()
        assert await read_snapshot(store, tmp_path) == records


def test_deferred_write_saves_a_later_volatile_value_of_the_same_key():
    machine = SqliteMachine()
    machine.open()
    try:
        machine.put(key="/a/", value=b"old", stale=False, durability=Durability.DEFERRED)
        machine.put(key="/a/", value=b"new", stale=False, durability=Durability.VOLATILE)
        machine.restart()
        assert machine.model["/a/"].value == b"new"
    finally:
        machine.teardown()
