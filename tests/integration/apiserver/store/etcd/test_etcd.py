"""Tests the store of a multi-server cluster against a real etcd.

The tests cover up-to-date reads, fencing, leader election, and volatile keys in the leader's memory.
"""

import asyncio
import contextlib
import signal
import socket

import psutil
import pytest

from edgekube.api.resource import Durability
from edgekube.apiserver.store.base import (
    Compacted,
    KeyExists,
    Record,
    RecordPage,
    RevisionMismatch,
    StoreDamaged,
    StoreUnavailable,
)
from edgekube.apiserver.store.etcd.election import Election, ServerIdentity, Term
from edgekube.apiserver.store.etcd.messages import (
    PutRequest,
    RangeRequest,
    RangeResponse,
    RequestOp,
    TxnRequest,
)
from edgekube.apiserver.store.peers import PeerConnection
from edgekube.apiserver.store.replicated import ReplicatedStore
from edgekube.apiserver.store.volatile import VolatileKeys
from edgekube.lib.aio import cancel_and_wait
from tests.support.etcd_cluster import running_etcd

VOLATILE = Durability.VOLATILE
KEYS = VolatileKeys(
    prefixes=("/events/", "/leases/"),
    inherited=("/events/",),
    refresh=lambda record: record.value + b", renewed",
)


@pytest.fixture(scope="module")
def etcd(tmp_path_factory):
    with running_etcd(tmp_path_factory.mktemp("etcd")) as cluster:
        yield cluster


@pytest.fixture
async def stores(etcd, request):
    """Yield the stores of two servers that share one etcd."""
    await etcd.ready()
    server_stores = [etcd.store(f"/{request.node.name}") for _ in range(2)]
    yield server_stores
    for store in server_stores:
        await store.close()


@contextlib.asynccontextmanager
async def running(*coroutines):
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        yield tasks
    finally:
        await cancel_and_wait(*tasks)


async def test_etcd_watch_delivers_all_events_after_a_lost_connection(stores):
    first, second = stores
    start = await first.revision()
    written = [await first.put("/a/1", b"", expected=0)]
    first.client.close()
    written.append(await second.put("/a/2", b"", expected=0))
    assert await first.revision() == written[-1].revision
    async with contextlib.aclosing(first.watch("/a/", after=start)) as events:
        assert [event.record for event in await anext(events)] == written


async def test_connection_is_not_left_open_if_it_is_closed_during_its_handshake(etcd):
    await etcd.ready()
    address = etcd.members[0].address

    def connections():
        found = psutil.Process().net_connections("tcp")
        return [each for each in found if each.raddr and each.raddr.ip == address]

    with contextlib.closing(etcd.client(0)) as client:
        call = asyncio.create_task(client.call("KV/Range", RangeRequest(key=b"/a"), reply=RangeResponse))
        await asyncio.sleep(0)
        first = client._channel
        client.close()
        assert (await call).header.revision
        assert client._channel not in {first, None}, "the call must be repeated on a new channel"
        assert len(connections()) == 1


async def test_next_write_restarts_an_ended_etcd_watch_and_the_gap_is_reported(stores):
    first, second = stores
    start = await first.revision()
    await cancel_and_wait(first._watch_task)
    missed = await second.put("/a/1", b"", expected=0)
    written = await first.put("/a/2", b"", expected=0)
    with pytest.raises(Compacted):
        await asyncio.wait_for(anext(first.watch("/a/", after=start)), 20)
    async with contextlib.aclosing(first.watch("/a/", after=missed.revision)) as events:
        assert [event.record for event in await anext(events)] == [written]


async def test_records_imported_into_etcd_get_new_revisions_so_writes_with_old_revisions_conflict(stores):
    first, second = stores
    await first.load(
        RecordPage([Record(f"/a/{number:03}", bytes(3000), 7, 7) for number in range(600)], 10**9)
    )
    records = (await second.list("/a/")).records
    assert len(records) == 600
    assert min(record.revision for record in records) > 10**9
    for key, expected in (("/a/000", 7), ("/a/new", 10**9)):
        with pytest.raises(RevisionMismatch):
            await second.put(key, b"", expected=expected)


async def test_etcd_leader_election_fails_over_and_rejects_a_late_write_from_the_old_leader(stores):
    first, second = (
        Election(store, ServerIdentity(name, ""), lease_seconds=600)
        for store, name in zip(stores, "ab", strict=True)
    )
    terms = asyncio.Queue()
    late = asyncio.Event()

    async def write_late():
        await late.wait()
        await stores[0].put("/late", b"", expected=0)

    async def lead_first(term):
        terms.put_nowait((term, asyncio.create_task(write_late())))
        await asyncio.Event().wait()

    async def lead_second(term):
        terms.put_nowait(term)
        await asyncio.Event().wait()

    async with running(first.campaign(lead_first), first.observe(), second.observe()) as (campaign, *_):
        old, write = await terms.get()
        async with running(second.campaign(lead_second)):
            await second.changed.until(lambda: len(second.alive) == 2)
            assert terms.empty()
            await cancel_and_wait(campaign)
            assert (await terms.get()).is_valid() and not old.is_valid()
            assert ([each.name for each in second.known], second.alive) == (["a", "b"], [second.identity])
            late.set()
            with pytest.raises(StoreUnavailable, match="no longer the leader"):
                await write
    assert await stores[1].get("/late") is None


async def test_memory_only_keys_are_replicated_without_etcd_and_survive_a_leader_change(stores):
    first, second = (ReplicatedStore(store, KEYS) for store in stores)
    near, far = [PeerConnection(*await asyncio.open_connection(sock=end)) for end in socket.socketpair()]
    token = await first.put("/leader", b"", expected=0)
    is_valid = True
    async with (
        first.leading(Term(token, lambda: is_valid)),
        running(near.run(first.methods), second.follow(far, "b")),
    ):
        held = await second.put("/leases/x", b"held", expected=0)
        durable = await first.revision()
        renewed = await second.put("/leases/x", b"still held", expected=held.revision, durability=VOLATILE)
        event = await first.put("/events/x", b"", expected=0, durability=VOLATILE)
        assert await second.sync() == event.revision
        assert await second.get("/events/x") == event
        with pytest.raises(KeyExists):
            await second.put("/events/x", b"", expected=0, durability=VOLATILE)
        assert await first.revision() == durable
        is_valid = False
        with pytest.raises(StoreUnavailable):
            await first.put("/leases/x", b"", expected=renewed.revision, durability=VOLATILE)
    async with second.leading(Term(token, lambda: True)):
        assert await second.get("/events/x") == event
        lease = await second.get("/leases/x")
        assert lease.value == b"held, renewed" and lease.revision > event.revision
        with pytest.raises(Compacted):
            await anext(second.watch("/leases/", after=event.revision))
        await second.delete("/leases/x", expected=lease.revision)
        assert await stores[0].get("/leases/x") is None


async def test_etcd_connection_loss_during_a_call_does_not_cancel_the_calling_task(etcd, stores):
    """A leftover cancellation would make the caller's next timeout terminate its task silently."""
    store = stores[0]
    await store.revision()
    etcd.freeze(0)
    try:
        call = asyncio.create_task(store.get("/a"))
        for _ in range(20):
            await asyncio.sleep(0)
        store.client.close()
    finally:
        etcd.processes[0].send_signal(signal.SIGCONT)
    assert await call is None
    assert not call.cancelling()


async def test_changed_etcd_value_is_marked_as_damaged_until_it_is_overwritten(stores, tmp_path):
    store = stores[0]
    await store.put("/a", b"value", expected=0)
    (stored,) = (await store._read(RangeRequest(store._key("/a")))).kvs
    changed = RequestOp(put=PutRequest(stored.key, stored.value.replace(b"value", b"valud")))
    await store._commit(TxnRequest(success=(changed,)))
    record = await store.get("/a")
    assert (record.value, record.damage) == (b"", "its checksum does not match")
    with pytest.raises(StoreDamaged, match="/a"):
        await store.snapshot(tmp_path / "backup")
    await store.put("/a", b"new", expected=record.revision)
    await store.snapshot(tmp_path / "backup")


async def test_etcd_watch_is_restarted_after_an_unexpected_error(stores, monkeypatch, caplog):
    store, _ = stores
    store.client.timeout = 10
    convert = store._event
    failures = [ValueError("unexpected")]

    def fail_once(event):
        if failures:
            raise failures.pop()
        return convert(event)

    monkeypatch.setattr("edgekube.lib.supervisor.FIRST_DELAY_SECONDS", 0)
    monkeypatch.setattr(store, "_event", fail_once)
    record = await store.put("/a", b"value", expected=0)
    assert await store.get("/a") == record
    assert "etcd-watch failed" in caplog.text
