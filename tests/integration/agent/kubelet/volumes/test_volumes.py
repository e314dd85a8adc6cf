"""Tests the volumes that need mounts or other file owners."""

import ctypes
import os
import subprocess
import threading
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.volumes.base import VolumeError, on_disk
from edgekube.agent.kubelet.volumes.manager import VolumeManager
from edgekube.agent.kubelet.volumes.network import nfs
from edgekube.agent.kubelet.volumes.network.base import MountResult
from edgekube.agent.kubelet.volumes.pod_certificates import PodCertificates
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.lib.filesystem.mounts import mount_tmpfs, unmount
from tests.support.kubelet.volumes import NOW, config, manager, set_up_volumes

__all__ = ["config", "manager"]


@pytest.mark.root
@pytest.mark.parametrize(
    ("pod_context", "container_context", "group", "expected_stat"),
    [
        ({"runAsUser": 1000}, {}, None, (0o600, 1000, 0)),
        ({"runAsUser": 1000}, {}, 10000, (0o640, 1000, 10000)),
        ({}, {}, 10000, (0o640, 0, 10000)),
        ({}, {}, None, (0o644, 0, 0)),
        ({"runAsUser": 1000}, {"runAsUser": 2000}, None, (0o644, 0, 0)),
        ({}, {"runAsUser": 2000}, None, (0o644, 0, 0)),
    ],
)
async def test_service_account_token_file_ownership_follows_run_as_user_and_fs_group(
    manager, config, pod_factory, pod_context, container_context, group, expected_stat
):
    source = {"serviceAccountToken": {"path": "token"}}
    containers = [{"name": "main"}, {"name": "other", "securityContext": container_context}]
    security = {**pod_context, **({} if group is None else {"fsGroup": group})}
    pod = pod_factory(
        {
            "securityContext": security,
            "containers": containers,
            "volumes": [{"name": "v", "projected": {"sources": [source]}}],
        }
    )
    for _ in range(2):
        await set_up_volumes(manager, pod)
        file_stat = (PodFolder.of(config.pods_dir, pod).volume("v") / "token").stat()
        assert (file_stat.st_mode & 0o777, file_stat.st_uid, file_stat.st_gid) == expected_stat


@pytest.fixture
def dead(tmp_path):
    """Yield the mount point of a FUSE file system whose server never responds."""
    folder = tmp_path / "dead"
    folder.mkdir()
    server = os.open("/dev/fuse", os.O_RDWR)
    options = f"fd={server},rootmode=40000,user_id=0,group_id=0".encode()
    assert ctypes.CDLL(None).mount(b"dead", bytes(folder), b"fuse", 0, options) == 0
    yield folder
    os.close(server)  # Closing the device unblocks the threads that are waiting.
    subprocess.run(["umount", "--lazy", folder], check=True)


@pytest.mark.root
async def test_unresponsive_file_system_blocks_only_pods_that_use_it(manager, pod_factory, dead, monkeypatch):
    """File access on such a mount blocks in the kernel, and a timeout cannot interrupt it."""
    monkeypatch.setattr(on_disk, "__kwdefaults__", {"timeout_seconds": 0.2})
    pod = pod_factory({"volumes": [{"name": "v", "hostPath": {"path": str(dead / "data")}}]})
    for _ in range(3):
        with pytest.raises(VolumeError, match="timed out accessing"):
            await set_up_volumes(manager, pod)
    assert len([thread for thread in threading.enumerate() if str(dead) in thread.name]) == 1
    monkeypatch.setattr(on_disk, "__kwdefaults__", {"timeout_seconds": 30})
    await set_up_volumes(
        manager, pod_factory({"volumes": [{"name": "v", "hostPath": {"path": str(dead.parent)}}]})
    )


@pytest.fixture
def mounting(config):
    """Return a volume manager that creates real mounts."""
    return VolumeManager(
        config, ClusterCache(), clock=lambda: NOW, tmpfs=True, certificates=PodCertificates(None)
    )


SUB_PATH_SPEC = {
    "volumes": [{"name": "v", "emptyDir": {}}],
    "containers": [
        {
            "name": "main",
            "volumeMounts": [
                {"name": "v", "mountPath": "/part", "subPath": "a"},
                {"name": "v", "mountPath": "/file", "subPath": "f"},
            ],
        },
    ],
}


@pytest.mark.root
async def test_sub_path_mount_is_unaffected_by_later_symlink_swap(mounting, config, pod_factory, tmp_path):
    """Another container swaps in a symlink after the check, before the runtime opens the path."""
    pod = pod_factory(SUB_PATH_SPEC)
    folder = PodFolder.of(config.pods_dir, pod)
    await set_up_volumes(mounting, pod)
    volume = folder.volume("v")
    (volume / "f").write_text("the pod's")
    for _ in range(2):  # A restarted container gets new mounts.
        mounts, _ = await mounting.mounts(pod, pod.spec.containers[0], {}, attempt=0)
        found = {mount.target: mount.source for mount in mounts}
        (volume / "a").rename(volume / "b")
        (volume / "f").rename(volume / "g")
        (volume / "a").symlink_to("/")
        (volume / "f").symlink_to("/etc/shadow")
        assert os.listdir(found["/part"]) == []
        with open(found["/file"]) as file:
            assert file.read() == "the pod's"
        with open(os.path.join(found["/part"], "kept"), "w"):
            pass
        assert (volume / "b/kept").exists()
        for name, now in (("b", "a"), ("g", "f")):
            (volume / now).unlink()
            (volume / name).rename(volume / now)
        (volume / "a/kept").unlink()
    await mounting.remove(folder, everything=False)
    assert not volume.exists()
    assert not (config.sub_paths_dir / pod.metadata.uid).exists()
    with open("/proc/self/mountinfo") as file:
        assert str(tmp_path) not in file.read()


@pytest.mark.root
def test_tmpfs_mount_is_idempotent_size_limited_and_not_swapped(tmp_path):
    folder = tmp_path / "m"
    mount_tmpfs(folder, size=1 << 20)
    try:
        mount_tmpfs(folder, size=1 << 20)
        assert os.statvfs(folder).f_blocks * os.statvfs(folder).f_frsize == 1 << 20
        if tuple(map(int, os.uname().release.split(".")[:2])) >= (6, 4):
            with open("/proc/mounts") as mounts:
                assert "noswap" in next(line for line in mounts if f" {folder} " in line)
    finally:
        unmount(folder)
    assert not folder.is_mount()


@pytest.mark.root
@pytest.mark.parametrize(
    "source",
    [
        {"emptyDir": {"medium": "Memory"}},
        {"projected": {"sources": [{"serviceAccountToken": {"path": "token"}}]}},
        {"nfs": {"server": "nas", "path": "/data"}},
    ],
)
async def test_no_container_starts_until_an_unmounted_volume_is_mounted_again(
    mounting, config, pod_factory, monkeypatch, source
):
    monkeypatch.setattr(nfs, "shutil", Mock())
    monkeypatch.setattr(nfs, "mount", AsyncMock(side_effect=lambda _, volume, kind: mount_tmpfs(volume.path)))
    pod = pod_factory({"volumes": [{"name": "v", **source}]})
    path = mounting.data_path(pod, pod.spec.volumes[0])
    try:
        for _ in range(2):
            await set_up_volumes(mounting, pod)
            assert path.is_mount()
            await mounting.verify(pod)
            unmount(path)
            assert not list(path.iterdir())
            with pytest.raises(VolumeError, match="has unmounted"):
                await mounting.verify(pod)
    finally:
        await mounting.remove(PodFolder.of(config.pods_dir, pod), everything=True)


@pytest.mark.root
async def test_plugin_may_provide_a_plain_directory_but_not_in_place_of_a_mount(
    manager, pod_factory, monkeypatch
):
    monkeypatch.setattr(nfs, "shutil", Mock())
    monkeypatch.setattr(nfs.NfsPlugin, "set_up", AsyncMock(return_value=MountResult(needs_republish=True)))
    pod = pod_factory({"volumes": [{"name": "v", "nfs": {"server": "nas", "path": "/data"}}]})
    path = manager.data_path(pod, pod.spec.volumes[0])
    await set_up_volumes(manager, pod)
    await manager.verify(pod)
    mount_tmpfs(path)
    try:
        await set_up_volumes(manager, pod)
    finally:
        unmount(path)
    for _ in range(2):
        with pytest.raises(VolumeError, match="did not mount"):
            await set_up_volumes(manager, pod)
