"""Tests the etcd store against three real etcd members, some of which fail."""

import asyncio
import contextlib

import pytest

from edgekube.apiserver.store.base import Compacted, StoreUnavailable
from edgekube.apiserver.store.etcd import EtcdStore, members
from edgekube.apiserver.store.etcd.client import EtcdClient
from edgekube.apiserver.store.etcd.maintenance import COMPACTION_SECONDS, Maintenance
from edgekube.apiserver.store.etcd.url import endpoint_of
from edgekube.apiserver.store.open import open_store
from edgekube.apiserver.store.sqlite import backup
from edgekube.config.paths import ServerPaths
from edgekube.server.ha import migration
from edgekube.server.ha.state import MemberState, Phase, save_state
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


async def retry_until_available(call):
    """Repeat a call until the store is available, and return its result."""
    while True:
        with contextlib.suppress(StoreUnavailable):
            return await call()
        await asyncio.sleep(0.1)


@pytest.mark.parametrize("fault", ["kill", "freeze"])
async def test_etcd_store_fails_over_when_its_current_member_is_killed_or_frozen(etcd, store, fault):
    start = await store.revision()
    written = [await store.put("/a/1", b"", expected=0)]
    getattr(etcd, fault)(store.client._endpoint_index)
    await retry_until_available(store.revision)
    written.append(await store.put("/a/2", b"", expected=0))
    async with contextlib.aclosing(store.watch("/a/", after=start)) as events:
        assert [event.record for event in await anext(events)] == written


async def test_etcd_store_calls_fail_instead_of_hanging_without_quorum(etcd, store):
    record = await store.put("/a/1", b"", expected=0)
    etcd.kill(1)
    etcd.freeze(2)
    errors = await asyncio.gather(
        store.put("/a/2", b"", expected=0), store.get("/a/1"), store.list("/a/"), return_exceptions=True
    )
    assert [type(error) for error in errors] == [StoreUnavailable] * 3
    etcd.start(1)
    assert await retry_until_available(lambda: store.get("/a/1")) == record


async def test_etcd_watch_from_compacted_revision_raises_compacted(etcd, store):
    disconnected = EtcdStore(etcd.client(2))
    maintenance = Maintenance(store)
    record = await store.put("/a/1", b"", expected=0)
    start = await disconnected.revision()
    disconnected.client.endpoints, reachable = (("127.0.0.1", 1),), disconnected.client.endpoints
    disconnected.client.close()
    await store.delete("/a/1", expected=record.revision)
    for now in (0, COMPACTION_SECONDS):
        await maintenance.reconcile(now)
    # The connected store has received the deletion, so it can still serve the discarded revision.
    assert list((await store.list("/a/", revision=start)).records) == [record]
    disconnected.client.endpoints = reachable
    with pytest.raises(Compacted):
        await anext(disconnected.watch("/a/", after=start))
    assert not (await disconnected.list("/a/")).records
    await disconnected.close()


async def test_maintenance_clears_etcd_space_alarm_and_frees_space(store):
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
    maintenance = Maintenance(store)
    await retry_until_available(maintain_and_write)
    assert (await members.status(store.client)).size_bytes < 4 << 20


async def test_migration_from_etcd_to_sqlite_works_with_one_member_and_no_quorum(etcd, store, tmp_path):
    record = await store.put("/a/1", b"kept", expected=0)
    # The migration only reads what the member knows is committed. The next write saves that commit index to
    # its disk.
    await store.put("/a/2", b"", expected=0)
    survivor = etcd.members[store.client._endpoint_index]
    for number in range(3):
        etcd.kill(number)
    paths = ServerPaths(tmp_path / "server")
    save_state(paths, MemberState(phase=Phase.MEMBER, name=survivor.name))
    survivor.directory.rename(paths.etcd)
    await asyncio.to_thread(migration.to_sqlite, paths)
    page = backup.read_all(paths.store)
    assert page.records[0] == record and page.revision > backup.REVISION_BUMP


async def test_etcd_leadership_can_be_moved_and_learners_added_and_removed(etcd, store):
    voters = await members.list_members(store.client)
    statuses = [await members.probe(store.client, member) for member in voters]
    number = next(i for i, status in enumerate(statuses) if status.id == status.leader)
    successor = voters[number - 1]
    leader = EtcdClient([endpoint_of(voters[number].client_url)], etcd.tls)
    with contextlib.closing(leader):
        await members.move_leader(leader, successor)
    assert (await members.probe(store.client, successor)).leader == successor.id

    peer_url = "https://127.0.0.1:1"
    all_members = await retry_until_available(lambda: members.add_learner(store.client, peer_url))
    (learner,) = (member for member in all_members if member.is_learner)
    assert (learner.peer_url, learner.name, learner.client_url) == (peer_url, "", "")
    with pytest.raises(StoreUnavailable, match="in sync with leader"):
        await members.promote(store.client, learner)
    await members.remove(store.client, learner)
    assert await members.list_members(store.client) == voters
