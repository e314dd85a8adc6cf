"""Tests that the space which a volume's protection holds never gets a pod evicted."""

import asyncio
import math
import os
from dataclasses import replace
from types import SimpleNamespace

import pytest

from edgekube.agent.kubelet.local_volumes.disk_images.release import plan_full_copy
from edgekube.agent.kubelet.local_volumes.standby import directories
from edgekube.agent.kubelet.local_volumes.standby.protocol import snapshot_prefix
from edgekube.agent.kubelet.local_volumes.standby.space import DiskFull
from edgekube.agent.kubelet.local_volumes.standby.store import Copy, CopyStore
from tests.support.disk_operations import record_disk_operations
from tests.support.kubelet.kubelet_harness import USAGE
from tests.support.kubelet.volume_node import start_with_data, volume_node

pytestmark = pytest.mark.looptime

GI = 1 << 30
COPY = snapshot_prefix("pi2")


@pytest.fixture
async def node(tmp_path, monkeypatch):
    """Provide a node with a disk of 100 GiB, of which 4 are free while `is_full()` is true."""

    def statvfs(_path):
        free = 4 if node.is_full() else node.free_gib
        return SimpleNamespace(
            f_blocks=node.disk_gib, f_bavail=free, f_bfree=free, f_frsize=GI, f_files=0, f_favail=0
        )

    def stats(**_options):
        return replace(USAGE, disk_capacity=100 * GI, disk_available=statvfs("").f_bavail * GI)

    record_disk_operations(monkeypatch)
    monkeypatch.setattr(os, "statvfs", statvfs)
    async with volume_node(tmp_path, monkeypatch) as node:
        node.is_full = lambda: False
        node.free_gib = 50
        node.images.snapshot_bytes = lambda _root: GI
        node.disk_gib = 100
        monkeypatch.setattr(node.harness.board, "stats", stats)
        yield node
        node.harness.task.cancel()
        await asyncio.wait([node.harness.task])
        history = node.harness.loop_failures.history
        history[:] = [each for each in history if each.reason != "VolumeDiskLow"]


async def start_with_snapshots(node, *prefixes):
    await start_with_data(node, isProtected=True, other="Standby", backupRequest="1")
    root = node.images.mount(node.private / "image")
    snapshots = [root / f"snapshots/{prefix}1" for prefix in prefixes]
    for snapshot in snapshots:
        node.images.snapshot(root / "data", snapshot)
    node.file.write_text("overwritten")
    return snapshots


async def has_pressure(node, is_full, seconds=100):
    node.is_full = is_full
    await asyncio.sleep(seconds)
    return bool({"NodeHasDiskPressure", "Evicted"}.intersection(node.harness.reporter.reasons()))


@pytest.mark.parametrize("prefix", [COPY, "backup-", snapshot_prefix("former")])
async def test_snapshot_in_use_is_deleted_instead_of_a_pod(node, prefix):
    (snapshot,) = await start_with_snapshots(node, prefix)

    async def read():
        try:
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(3)
            assert snapshot.exists()

    guard = node.handles["Primary"].space
    reading = asyncio.create_task(guard.unless_stopped(prefix, read))
    assert not await has_pressure(node, snapshot.exists)
    assert isinstance(reading.exception(), DiskFull)
    assert (COPY in guard.paused_until) == (prefix == COPY)


async def test_copy_keeps_its_snapshot_if_that_of_a_backup_frees_enough(node):
    copy, backup = await start_with_snapshots(node, COPY, "backup-")
    assert not await has_pressure(node, backup.exists)
    assert (copy.exists(), node.handles["Primary"].space.abandoned_backup) == (True, "1")


async def test_snapshot_stays_if_a_trim_frees_enough(node):
    (snapshot,) = await start_with_snapshots(node, COPY)
    trims = []
    node.images.trim = trims.append
    assert not await has_pressure(node, lambda: not trims)
    assert snapshot.exists()


async def test_copy_is_early_only_while_little_space_keeps_falling(node):
    await start_with_snapshots(node)
    for node.free_gib, early_copies in ((20, 0), (9, 1), (9, 1), (7, 2)):
        await asyncio.sleep(15)
        assert node.handles["Primary"].space.early_copies == early_copies


async def test_little_space_is_reported_because_the_pod_cannot_free_it_at_once(node):
    await start_with_snapshots(node)
    problems = node.harness.loop_failures
    for node.free_gib, is_reported in ((10, False), (9, True), (10, False)):
        await asyncio.sleep(100)
        assert problems.has("VolumeDiskLow") == is_reported


async def test_other_data_causes_pressure_and_a_snapshot_stays_until_it_holds_space(node):
    (snapshot,) = await start_with_snapshots(node, COPY)
    node.file.write_text("original")
    assert await has_pressure(node, lambda: True, 40)
    assert snapshot.exists()
    node.file.unlink()
    await asyncio.sleep(65)
    assert not snapshot.exists()


async def test_snapshot_that_holds_little_space_is_not_worth_a_full_copy(node):
    (snapshot,) = await start_with_snapshots(node, COPY)
    node.images.snapshot_bytes = lambda _root: GI // 5
    assert await has_pressure(node, lambda: True)
    assert snapshot.exists()


async def test_volume_on_another_disk_does_not_delay_evictions(node):
    node.disk_gib = 200
    (snapshot,) = await start_with_snapshots(node, COPY)
    assert await has_pressure(node, lambda: True, 15)
    await asyncio.sleep(60)
    assert snapshot.exists()


async def test_release_that_hangs_does_not_prevent_evictions(node):
    await start_with_snapshots(node)
    with node.handles["Primary"].space.delaying_eviction():
        assert not await has_pressure(node, lambda: True, 80)
        assert await has_pressure(node, lambda: True, 30)


async def test_agent_that_starts_on_a_full_disk_frees_space_first(node):
    (snapshot,) = await start_with_snapshots(node, COPY)
    await node.harness.stop()
    await has_pressure(node, snapshot.exists, 2)
    node.harness.start()
    assert not await has_pressure(node, snapshot.exists)


@pytest.mark.parametrize("name", ["partial", "interrupted", "prepared"])
async def test_standby_deletes_only_incomplete_copies(node, name):
    node.harness.start()
    await node.assign("Standby", other="Primary")
    store = CopyStore(node.private)
    for each in ("complete", name):
        (store.folder / each).mkdir(parents=True)
    store.commit(Copy(id="1", epoch=1, location="complete"))
    if name == "prepared":
        store.prepare(Copy(id="2", epoch=1, location=name), [node.disk / "sibling"])
    assert await has_pressure(node, (store.folder / name).exists) == (name == "prepared")
    assert store.newest().id == "1"


@pytest.mark.parametrize("pass_seconds", [0, 1000])
async def test_running_or_waiting_conversion_gives_up_its_image(node, monkeypatch, pass_seconds):
    monkeypatch.setattr(directories, "copy_locally", lambda *_paths, **_options: asyncio.sleep(pass_seconds))
    node.put_pod(restartPolicy="Never")
    await start_with_data(node)
    await node.assign(isProtected=True, allowsConversion=True)
    assert not await has_pressure(node, (node.private / "new-image").exists)
    assert "too full" in node.report["diskImageError"]


def test_repeated_full_copies_are_spaced_by_their_size():
    assert plan_full_copy(now=0, previous=-math.inf, size_bytes=10**9) == 120
    assert plan_full_copy(now=500, previous=120, size_bytes=10**9) == 10_120
    assert plan_full_copy(now=500, previous=120, size_bytes=10**12) == 86_520
