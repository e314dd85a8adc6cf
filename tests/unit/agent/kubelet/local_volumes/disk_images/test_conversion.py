"""Tests that a directory keeps all its data when it becomes protected. rsync is simulated."""

import asyncio
import shutil
from unittest.mock import Mock

import pytest

from edgekube.agent.kubelet.local_volumes.disk_images.base import DiskImageError
from edgekube.agent.kubelet.local_volumes.standby import directories
from tests.support.disk_operations import record_disk_operations
from tests.support.kubelet.volume_node import start_with_data, volume_node

pytestmark = pytest.mark.looptime


@pytest.fixture
async def node(tmp_path, monkeypatch):
    async def copy_locally(source, target, *, is_final=False, **_options):
        node.passes.append((is_final, bool(node.running())))
        shutil.copytree(source, target, dirs_exist_ok=True)
        await asyncio.sleep(20)
        if node.running():
            node.file.write_text("last write")
        if node.fails == ("final" if is_final else "first"):
            raise OSError("no space")

    monkeypatch.setattr(directories, "copy_locally", copy_locally)
    async with volume_node(tmp_path, monkeypatch) as node:
        node.operations = record_disk_operations(monkeypatch)
        node.passes = []
        node.fails = ""
        yield node


async def protect(node, seconds=40, **spec):
    await start_with_data(node)
    await node.assign(isProtected=True, **spec)
    await asyncio.sleep(seconds)


async def test_pod_stops_only_for_the_final_pass(node):
    await protect(node)
    assert node.passes == [(False, True), (True, False)]
    assert (node.report["hasSnapshots"], node.file.read_text()) == (True, "last write")
    assert node.running()
    assert node.operations[node.operations.index("rename new-image image") - 1] == "fsync data"
    assert sorted(each.name for each in node.private.iterdir()) == ["identity", "image"]


@pytest.mark.parametrize(("fails", "stops"), [("first", 0), ("final", 1)])
async def test_failure_is_reported_and_does_not_keep_stopping_the_pod(node, fails, stops):
    node.fails = fails
    await protect(node, 200)
    assert (node.report["diskImageError"], node.passes.count((True, False))) == ("no space", stops)
    assert (bool(node.running()), node.file.read_text()) == (True, "last write")


async def test_withdrawn_protection_leaves_no_image(node):
    await protect(node, 0)
    await node.assign()
    assert [each.name for each in node.private.iterdir()] == ["identity"]


async def test_node_without_btrfs_runs_the_pod_and_converts_its_volume_later(node):
    node.images.create = Mock(wraps=node.images.create, side_effect=DiskImageError("not installed"))
    await start_with_data(node, isProtected=True)
    assert node.report["diskImageError"] == "not installed"
    node.images.create.side_effect = None
    await asyncio.sleep(120)
    assert (node.report["hasSnapshots"], node.report.get("diskImageError")) == (True, None)


async def test_files_that_the_image_would_hide_are_set_aside(node):
    await start_with_data(node)
    node.images.create(node.private / "image")
    await node.assign()
    assert (node.private / "set-aside/1/rows").read_text() == "original"


@pytest.mark.parametrize("policy", ["Never", "OnFailure"])
async def test_conversion_waits_for_a_pod_that_might_not_start_again(node, policy):
    node.put_pod(restartPolicy=policy)
    await protect(node, 100)
    assert (bool(node.running()), node.passes) == (True, [(False, True)])
    assert "until the pod web has ended" in node.report["diskImageError"]
    node.harness.delete(*node.harness.cache.pods)
    await asyncio.sleep(90)
    assert node.report["hasSnapshots"]
