"""A kubelet with a fake runtime, fake disk images and one local-path volume."""

import asyncio
import contextlib
from functools import partial
from unittest.mock import AsyncMock

import msgspec

from edgekube.agent.kubelet.kubelet import KubeletHooks
from edgekube.agent.kubelet.local_volumes.base import VolumeFeatures, VolumeTask
from edgekube.agent.kubelet.local_volumes.disk_images import conversion, maintenance, release
from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.types import core_v1
from edgekube.host.runtime.base import ContainerPhase
from edgekube.testing.runtime import FakeRuntime
from tests.support.kubelet.disk_images import FakeDiskImages
from tests.support.kubelet.kubelet_harness import KubeletHarness, make_pod


class VolumeNode:
    """A node with one volume and one pod that uses it. The test acts as the controller."""

    def __init__(self, folder):
        self.disk = folder / "ssd"
        self.directory = self.disk / "pv1_default_web"
        self.private = self.disk / "pv1_default_web.edgekube"
        self.file = self.directory / "rows"
        self.is_in_sync = True
        self.backup_error = ""
        self.restore_seconds = 0
        self.handles = {}
        self.images = FakeDiskImages(folder / "images")
        tasks = tuple(VolumeTask(name=role, role=role, run=self._task) for role in ("Primary", "Standby"))
        self.measure_backup = AsyncMock(return_value=0)
        features = VolumeFeatures(
            measure_backup=self.measure_backup,
            tasks=tasks,
            sources={"Backup": self._restore},
            images=lambda: self.images,
        )
        hooks = KubeletHooks(is_in_sync=lambda: self.is_in_sync, volume_features=lambda *_: features)
        self.harness = KubeletHarness(folder / "agent", hooks=hooks)
        reference = {"name": "web", "namespace": "default", "uid": "c1"}
        claim = {"metadata": reference, "spec": {"volumeName": "pv1"}}
        volume = {
            "metadata": {"name": "pv1"},
            "spec": {"local": {"path": str(self.directory)}, "claimRef": reference},
        }
        self.harness.cache.claims.set(msgspec.convert(claim, core_v1.PersistentVolumeClaim))
        self.harness.cache.volumes.set(msgspec.convert(volume, core_v1.PersistentVolume))
        self.put_pod()

    def put_pod(self, **spec):
        container = {"name": "app", "volumeMounts": [{"name": "data", "mountPath": "/data"}]}
        claimed = {"name": "data", "persistentVolumeClaim": {"claimName": "web"}}
        self.harness.put(make_pod({"containers": [container], "volumes": [claimed], **spec}))

    async def _task(self, handle):
        self.handles[handle.placement.role] = handle
        try:
            await asyncio.Event().wait()
        finally:
            del self.handles[handle.placement.role]

    async def _restore(self, _handle, scratch):
        assert not self.running()
        assert not self.handles
        (scratch / "rows").write_text("restored")
        await asyncio.sleep(self.restore_seconds)
        if self.backup_error:
            raise VolumeError(self.backup_error)
        return scratch

    async def assign(self, role="Primary", *, source=None, source_epoch=0, other=None, **fields):
        roles = {"pi": role, "pi2": other}
        placements = [
            {"node": node, "role": each, "path": str(self.directory)} for node, each in roles.items() if each
        ]
        spec = {"claimNamespace": "default", "claimName": "web", "placements": placements, **fields}
        tree = {
            "metadata": {"name": "pv1"},
            "spec": {**spec, "source": source and {"type": source, "epoch": source_epoch}},
        }
        self.harness.cache.local_volumes.set(msgspec.convert(tree, LocalVolume))
        await asyncio.sleep(12)

    async def restart_container(self):
        await FakeRuntime(self.harness.machine).containers.stop(self.running()[0].id, grace=0)
        await asyncio.sleep(12)

    def running(self):
        return [each for each in self.harness.containers() if each.phase is ContainerPhase.RUNNING]

    @property
    def report(self):
        return {"state": "Pending", **self.harness.reporter.local_volumes[-1]}

    @property
    def refusal(self):
        assert not self.running()
        return [each.message for each in self.harness.reporter.events if each.reason == "FailedMount"][-1]


@contextlib.asynccontextmanager
async def volume_node(tmp_path, monkeypatch):
    async def run_inline(_self, _key, work, **_options):
        await asyncio.sleep(0)
        return work()

    # Virtual time does not wait for threads.
    monkeypatch.setattr("edgekube.lib.aio.DaemonThreads.run", run_inline)
    for module in (conversion, maintenance, release):
        monkeypatch.setattr(module, "finish_in_thread", partial(run_inline, None, None))
    monkeypatch.setattr(
        asyncio, "to_thread", lambda *call, **options: run_inline(None, None, partial(*call, **options))
    )
    monkeypatch.setattr("edgekube.lib.filesystem.mounts.FSTAB", tmp_path / "fstab")
    node = VolumeNode(tmp_path)
    yield node
    await node.harness.stop()


async def start_with_data(node, **spec):
    node.harness.start()
    await node.assign(source="Empty", **spec)
    assert node.running()
    assert list(node.directory.iterdir()) == []
    node.file.write_text("original")
    await node.assign(**spec)
