"""Tests that the snapshots of a pod's volumes show one moment, and that its pause is short."""

import asyncio
import contextlib
import threading
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.agent.kubelet.containers.freeze import FreezeError
from edgekube.agent.kubelet.local_volumes.disk_images import capture
from edgekube.agent.kubelet.local_volumes.disk_images.base import DiskImageError
from edgekube.agent.kubelet.local_volumes.disk_images.capture import Snapshotter
from tests.support.disk_operations import record_disk_operations
from tests.support.kubelet.disk_images import FakeDiskImages
from tests.support.kubelet.standby import Handle
from tests.support.waiting import until


class Node(FakeDiskImages):
    """Two volumes whose pods write to both after each snapshot, unless they are frozen."""

    def __init__(self, folder, freeze="works"):
        super().__init__(folder / "images")
        self.freeze = freeze
        self.frozen_now = ()
        self.has_thawed = threading.Event()
        self.volumes = [Handle(folder, name) for name in "ab"]
        for each in self.volumes:
            each.protect(self)
            each.pods = {"uid": f"/pod-{each.directory.name}"}

    @contextlib.asynccontextmanager
    async def frozen(self, cgroups, *, limit_seconds):
        assert limit_seconds < 2
        if self.freeze == "fails":
            raise FreezeError
        self.frozen_now = tuple(cgroups)
        try:
            async with asyncio.timeout(0.01 if self.freeze == "expires" else None):
                yield
        except TimeoutError as error:
            raise FreezeError from error
        finally:
            self.frozen_now = ()
            self.has_thawed.set()

    def snapshot(self, source, target):
        assert self.freeze != "expires" or self.has_thawed.wait(30), "the thaw must not wait for the disk"
        super().snapshot(source, target)
        for each in self.volumes if self.frozen_now != ("/pod-a", "/pod-b") else ():
            (each.directory / source.parent.name).touch()


@pytest.fixture(autouse=True)
def operations(monkeypatch):
    return record_disk_operations(monkeypatch)


async def test_pods_of_all_volumes_are_frozen_together_after_their_data_was_written(tmp_path, operations):
    node = Node(tmp_path)
    operations.clear()
    await Snapshotter(node, node).capture(node.volumes, "now")
    assert len(list(tmp_path.glob("images/*/snapshots/now"))) == 2
    assert operations[: operations.index("fsync now")].count("syncfs") >= 3


@pytest.mark.parametrize("freeze", ["fails", "expires"])
async def test_only_a_single_snapshot_is_consistent_without_a_freeze(tmp_path, freeze):
    node = Node(tmp_path, freeze)
    with pytest.raises(DiskImageError, match="changed between their snapshots"):
        await Snapshotter(node, node).capture(node.volumes, "now")
    assert not list(tmp_path.glob("images/*/snapshots/*"))
    await Snapshotter(node, node).capture(node.volumes[:1], "now")
    assert list(tmp_path.glob("images/*/snapshots/now"))


@pytest.mark.looptime
@pytest.mark.parametrize(("sync_seconds", "expected"), [([0, 0], 1), ([9, 2, 0, 0], 3), ([9] * 10, 4)])
async def test_slow_disk_is_synced_again_to_keep_the_freeze_short(
    tmp_path, monkeypatch, sync_seconds, expected
):
    durations = Mock(side_effect=sync_seconds)
    monkeypatch.setattr(capture, "finish_in_thread", AsyncMock())
    monkeypatch.setattr(asyncio, "to_thread", lambda *_call: asyncio.sleep(durations()))
    node = Node(tmp_path)
    await Snapshotter(node, node).capture(node.volumes[:1], "now")
    assert durations.call_count == expected


@pytest.mark.looptime
async def test_snapshots_wait_for_a_slow_freeze(tmp_path, monkeypatch):
    @contextlib.asynccontextmanager
    async def frozen(cgroups, **options):
        await asyncio.sleep(1)
        async with node.frozen(cgroups, **options):
            yield

    monkeypatch.setattr(capture, "finish_in_thread", AsyncMock(side_effect=lambda work: work()))
    monkeypatch.setattr(asyncio, "to_thread", AsyncMock())
    node = Node(tmp_path)
    await Snapshotter(node, Mock(frozen=frozen)).capture(node.volumes, "now")
    assert len(list(tmp_path.glob("images/*/snapshots/now"))) == 2


async def test_canceled_capture_thaws_the_pods_and_waits_for_its_thread(tmp_path):
    node = Node(tmp_path)
    done = threading.Event()
    node.snapshot = Mock(side_effect=lambda *_paths: done.wait(60))
    task = asyncio.create_task(Snapshotter(node, node).capture(node.volumes[:1], "now"))
    await until(lambda: node.snapshot.called)
    task.cancel()
    await until(node.has_thawed.is_set)
    has_returned_early = task.done()
    done.set()
    await asyncio.wait([task])
    assert not has_returned_early
