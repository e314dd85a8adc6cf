"""Tests that repeated writes of one object fill neither the memory nor the database of a real etcd."""

import asyncio
import contextlib
from typing import Annotated

import psutil
import pytest

from edgekube.apiserver.store.base import KeyExists
from edgekube.apiserver.store.etcd import members
from edgekube.apiserver.store.etcd.maintenance import Maintenance
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.formats.protobuf import Message
from tests.support.etcd_cluster import running_etcd


class RaftStatus(Message, frozen=True):
    raft_index: Annotated[int, 5] = 0


@pytest.fixture
async def etcd(tmp_path):
    with running_etcd(tmp_path) as cluster:
        await cluster.ready()
        yield cluster


@contextlib.asynccontextmanager
async def maintained_store(etcd, budget_bytes):
    store = etcd.store("/shared", budget_bytes=budget_bytes)
    await store.revision()
    maintenance = Maintenance(store)
    await maintenance.reconcile(asyncio.get_running_loop().time())
    task = asyncio.create_task(maintenance.run())
    try:
        yield store
    finally:
        await cancel_and_wait(task)
        await store.close()


async def rewrite(store, size, *, times):
    revision = 0
    for _ in range(times):
        revision = (await store.put("/a", bytes(size), expected=revision)).revision


async def test_large_write_that_conflicts_is_padded_with_log_entries_that_use_no_revision(etcd):
    async def count_entries():
        return (await store.client.call("Maintenance/Status", Message(), reply=RaftStatus)).raft_index

    async with maintained_store(etcd, 6000 * 1000) as store:
        start = await count_entries()
        record = await store.put("/a", bytes(700_000), expected=0)
        assert await count_entries() == start + 1
        with pytest.raises(KeyExists):
            await store.put("/a", bytes(100_000), expected=0)
        assert await count_entries() == start + 2 + 100
        assert await store.revision() == record.revision


async def test_etcd_is_compacted_after_enough_bytes_were_written_through_another_server(etcd):
    async with maintained_store(etcd, 500_000), maintained_store(etcd, 1 << 40) as other:
        for number in range(100):
            record = await other.put(f"/{number}", bytes(100_000), expected=0)
            await other.delete(record.key, expected=record.revision)
        assert (await members.status(other.client)).size_bytes < 6 << 20


@pytest.mark.extended
@pytest.mark.timeout(600)
async def test_memory_of_etcd_stays_bounded_while_a_large_object_is_rewritten(etcd):
    async with maintained_store(etcd, 32 << 20) as store:
        await rewrite(store, 1_000_000, times=130)
    memory = psutil.Process(etcd.processes[0].pid).memory_info()
    assert memory.rss - memory.shared < 160 << 20
