"""Tests that failing writes are detected, and that a healthy store is never written to."""

import asyncio
import os
from functools import partial
from types import SimpleNamespace

import pytest

from edgekube.apiserver.store.base import KeyExists, StoreUnavailable
from edgekube.apiserver.store.memory import MemoryStore
from edgekube.apiserver.store.write_monitor import WriteMonitor
from edgekube.lib.problems import Problem, Problems
from tests.support.tasks import running
from tests.support.waiting import until

pytestmark = pytest.mark.looptime


class FaultyStore(MemoryStore):
    def __init__(self):
        super().__init__()
        self.free_bytes = 1 << 30
        self.is_responding = asyncio.Event()
        self.is_responding.set()
        self.attempts = 0

    async def put(self, key, value, **options):
        self.attempts += 1
        await self.is_responding.wait()
        if len(value) > self.free_bytes:
            raise StoreUnavailable("disk is full")
        return await super().put(key, value, **options)


@pytest.fixture
def rig(tmp_path, monkeypatch):
    disk = SimpleNamespace(f_bavail=1000, f_frsize=4096)
    monkeypatch.setattr(os, "statvfs", lambda _path: disk)
    # Real threads do not follow the simulated clock.
    monkeypatch.setattr(
        "edgekube.lib.aio.DaemonThreads.run", lambda _self, _key, work, **_: asyncio.sleep(0, work())
    )
    store = FaultyStore()
    monitor = WriteMonitor(store, key="/health/pi", file=tmp_path / "file")
    (tmp_path / "file").touch()
    problems = Problems()
    run = partial(monitor.run, problems, Problem(reason="Failing", message="No writes"))
    return SimpleNamespace(store=store, monitor=monitor, problems=problems, disk=disk, run=run)


async def test_healthy_store_gets_no_probe_writes_even_after_a_conflict(rig):
    async with running(rig.run()):
        await rig.monitor.put("/a", b"", expected=0)
        with pytest.raises(KeyExists):
            await rig.monitor.put("/a", b"", expected=0)
        await asyncio.sleep(600)
        assert (rig.store.attempts, rig.monitor.failure, rig.problems.current) == (2, "", ())


async def test_failed_write_is_reported_until_a_write_of_that_size_succeeds(rig):
    async with running(rig.run()):
        rig.store.free_bytes = 50_000
        with pytest.raises(StoreUnavailable):
            await rig.monitor.put("/a", bytes(100_000), expected=0)
        assert rig.monitor.failure == "disk is full"
        await asyncio.sleep(60)
        assert [each.message for each in rig.problems.current] == ["No writes: disk is full"]
        rig.store.free_bytes = 1 << 30
        await until(lambda: not rig.problems.current, seconds=30)
        assert not rig.monitor.failure
        assert not (await rig.store.list("/")).records


async def test_hanging_write_is_reported_and_probes_do_not_pile_up(rig):
    async with running(rig.run()):
        rig.store.is_responding.clear()
        write = asyncio.create_task(rig.monitor.put("/a", b"", expected=0))
        await asyncio.sleep(5)
        assert not rig.monitor.failure
        await asyncio.sleep(300)
        assert rig.problems.current
        assert rig.store.attempts == 2
        rig.store.is_responding.set()
        await write
        await until(lambda: not rig.problems.current, seconds=30)


async def test_full_disk_is_detected_while_the_cluster_is_idle(rig):
    async with running(rig.run()):
        rig.store.free_bytes = 0
        rig.disk.f_bavail = 0
        await until(lambda: rig.monitor.failure, seconds=30)
