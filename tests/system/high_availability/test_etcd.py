"""The store on three members of etcd that fail."""

import asyncio
import contextlib

import pytest

from edgekube.config.paths import ServerPaths
from edgekube.ha import migration
from edgekube.ha.state import MemberState, Phase, save_state
from edgekube.store.base import Compacted, StoreUnavailable
from edgekube.store.etcd import EtcdStore, members
from edgekube.store.etcd.client import EtcdClient
from edgekube.store.etcd.maintenance import COMPACTION_SECONDS, Maintenance
from edgekube.store.etcd.url import endpoint_of
from edgekube.store.open import open_store
from edgekube.store.sqlite import backup
from tests.support.etcd_cluster import running_etcd


@pytest.fixture
async def etcd(tmp_path):
    with running_etcd(tmp_path, 3, f"--quota-backend-bytes={8 << 20}") as cluster:
        await cluster.ready()
        yield cluster


@pytest.fixture
async def store(etcd):
    store = open_store(etcd.url)
    yield store
    await store.close()


async def answered(call):
    while True:
        with contextlib.suppress(StoreUnavailable):
            return await call()
        await asyncio.sleep(0.1)


@pytest.mark.parametrize("fault", ["kill", "freeze"])
async def test_the_member_in_use_is_lost(etcd, store, fault):
    start = await store.revision()
    written = [await store.put("/a/1", b"", expected=0)]
    getattr(etcd, fault)(store.client._turn)
    await answered(store.revision)
    written.append(await store.put("/a/2", b"", expected=0))
    async with contextlib.aclosing(store.watch("/a/", after=start)) as events:
        assert [event.record for event in await anext(events)] == written


async def test_without_a_quorum_calls_are_refused_and_none_hangs(etcd, store):
    record = await store.put("/a/1", b"", expected=0)
    etcd.kill(1)
    etcd.freeze(2)
    errors = await asyncio.gather(
        store.put("/a/2", b"", expected=0), store.get("/a/1"), store.list("/a/"), return_exceptions=True
    )
    assert [type(error) for error in errors] == [StoreUnavailable] * 3
    etcd.start(1)
    assert await answered(lambda: store.get("/a/1")) == record


async def test_a_watch_that_missed_a_compaction_is_told_so(etcd, store):
    away = EtcdStore(etcd.client(2))
    maintenance = Maintenance(store.client)
    record = await store.put("/a/1", b"", expected=0)
    start = await away.revision()
    away.client.endpoints, reachable = (("127.0.0.1", 1),), away.client.endpoints
    away.client.close()
    await store.delete("/a/1", expected=record.revision)
    for now in (0, COMPACTION_SECONDS):
        await maintenance.reconcile(now)
    with pytest.raises(Compacted):
        await store.list("/a/", revision=start)
    away.client.endpoints = reachable
    with pytest.raises(Compacted):
        await anext(away.watch("/a/", after=start))
    assert not (await away.list("/a/")).records
    await away.close()


async def test_the_space_alarm_is_cleared(store):
    async def fill():
        record = await store.put("/a/big", b"", expected=0)
        for _ in range(200):
            record = await store.put("/a/big", bytes(500_000), expected=record.revision)

    async def maintain_and_write():
        await maintenance.reconcile(0)
        await store.put("/a/small", b"", expected=0)

    with pytest.raises(StoreUnavailable, match="database space exceeded"):
        await fill()
    assert await store.get("/a/big")
    maintenance = Maintenance(store.client)
    await answered(maintain_and_write)
    assert (await members.status(store.client)).size_bytes < 4 << 20


async def test_the_state_of_one_member_is_read_without_the_others(etcd, store, tmp_path):
    record = await store.put("/a/1", b"kept", expected=0)
    # Only what a member knows to be committed: the next write tells its disk.
    await store.put("/a/2", b"", expected=0)
    survivor = etcd.members[store.client._turn]
    for number in range(3):
        etcd.kill(number)
    paths = ServerPaths(tmp_path / "server")
    save_state(paths, MemberState(phase=Phase.MEMBER, name=survivor.name))
    survivor.directory.rename(paths.etcd)
    await asyncio.to_thread(migration.to_sqlite, paths)
    page = backup.read_all(paths.store)
    assert page.records[0] == record and page.revision > backup.REVISION_BUMP


async def test_members_are_added_and_removed_and_leadership_moves(etcd, store):
    voters = await members.list_members(store.client)
    statuses = [await members.probe(store.client, member) for member in voters]
    number = next(i for i, status in enumerate(statuses) if status.id == status.leader)
    successor = voters[number - 1]
    leader = EtcdClient([endpoint_of(voters[number].client_url)], etcd.tls)
    with contextlib.closing(leader):
        await members.move_leader(leader, successor)
    assert (await members.probe(store.client, successor)).leader == successor.id

    peer_url = "https://127.0.0.1:1"
    everyone = await answered(lambda: members.add_learner(store.client, peer_url))
    (learner,) = (member for member in everyone if member.is_learner)
    assert (learner.peer_url, learner.name, learner.client_url) == (peer_url, "", "")
    with pytest.raises(StoreUnavailable, match="in sync with leader"):
        await members.promote(store.client, learner)
    await members.remove(store.client, learner)
    assert await members.list_members(store.client) == voters
