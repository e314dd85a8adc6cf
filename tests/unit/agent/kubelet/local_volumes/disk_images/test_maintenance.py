"""Tests that damage in an image is reported, and that unused snapshots are deleted."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from edgekube.agent.kubelet.local_volumes.disk_images import maintenance
from tests.support.disk_operations import record_disk_operations
from tests.support.kubelet.volume_node import start_with_data, volume_node

pytestmark = pytest.mark.looptime


@pytest.fixture
async def node(tmp_path, monkeypatch):
    record_disk_operations(monkeypatch)
    monkeypatch.setattr(maintenance, "SCRUB_CHECK_SECONDS", 40)
    async with volume_node(tmp_path, monkeypatch) as node:
        yield node


async def test_bad_block_that_nothing_reads_is_reported_until_its_file_is_replaced(node):
    node.images.bad_contents.add(b"original")
    node.images.scrub = AsyncMock(wraps=node.images.scrub)
    await start_with_data(node, isProtected=True)
    await asyncio.sleep(45)
    assert node.report["isDamaged"]
    node.file.write_text("new")
    await asyncio.sleep(120)
    assert (node.report.get("isDamaged"), node.images.scrub.call_count) == (None, 2)


@pytest.mark.parametrize(
    ("spec", "kept"), [({"other": "Standby"}, "copy-1"), ({"backupRequest": "1"}, "backup-1")]
)
async def test_snapshot_stays_only_while_its_feature_is_in_use(node, spec, kept):
    await start_with_data(node, isProtected=True, **spec)
    folder = node.images.mount(node.private / "image") / "snapshots"
    for name in ("copy-1", "backup-1"):
        (folder / name).mkdir()
    await asyncio.sleep(30)
    assert [each.name for each in folder.iterdir()] == [kept]


async def test_free_space_of_a_primary_keeps_following_its_disk(node):
    await start_with_data(node, isProtected=True)
    roots = []
    node.images.match_free_space = roots.append
    await asyncio.sleep(60)
    assert roots == [node.images.mount(node.private / "image")] * 2


async def test_owner_learns_that_an_image_has_failed_under_its_pods(node):
    await start_with_data(node, isProtected=True)
    assert not node.harness.loop_failures.has_repairs
    node.directory.unlink()
    node.handles["Primary"].request_check()
    await asyncio.sleep(60)
    (repair,) = node.harness.loop_failures.take_repairs()
    assert repair.reason == "VolumeRemounted"
    assert "not synced may be lost" in repair.message
    assert node.running()

    await node.harness.stop()
    node.harness.machine.power_off()
    node.directory.unlink()
    node.harness.board.set_facts(boot_id="next")
    node.harness.start()
    await asyncio.sleep(60)
    assert node.running()
    assert not node.harness.loop_failures.has_repairs, "each boot mounts the image"
