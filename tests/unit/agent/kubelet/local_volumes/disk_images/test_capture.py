"""Tests that the snapshots of a pod's volumes show one moment, and that its pause is short."""

import asyncio
import contextlib
import threading

import pytest

from edgekube.agent.kubelet.containers.freeze import FreezeError
from edgekube.agent.kubelet.local_volumes.disk_images.base import DiskImageError
from edgekube.agent.kubelet.local_volumes.disk_images.capture import Snapshotter
from tests.support.disk_operations import record_disk_operations
from tests.support.kubelet.disk_images import FakeDiskImages
from tests.support.kubelet.standby import Handle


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
