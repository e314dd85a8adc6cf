"""Tests that volumes are visible at the kubelet's paths, and that removing those paths keeps the data."""

import msgspec
import pytest

from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.env.downward import PodPlacement
from edgekube.agent.kubelet.volumes.manager import VolumeManager
from edgekube.agent.kubelet.volumes.pod_certificates import PodCertificates
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.lib.filesystem.mounts import unmount_below

pytestmark = pytest.mark.root

VOLUMES = [
    {"name": "scratch", "emptyDir": {}},
    {"name": "fast", "emptyDir": {"medium": "Memory"}},
    {"name": "data", "persistentVolumeClaim": {"claimName": "db"}},
]
PLACEMENT = PodPlacement("10.244.0.5", "10.0.0.1")


@pytest.fixture
def config(tmp_path):
    yield KubeletConfig(
        node_name="pi", node_ip="", data_dir=tmp_path / "agent", root_dir=tmp_path / "kubelet"
    )
    unmount_below(tmp_path)


@pytest.fixture
def manager(config, tmp_path):
    (tmp_path / "disk").mkdir()
    cache = ClusterCache()
    meta = {"name": "db", "namespace": "default", "uid": "c1"}
    claim = {"metadata": meta, "spec": {"volumeName": "pv1"}}
    cache.claims.set(msgspec.convert(claim, core_v1.PersistentVolumeClaim))
    volume = {
        "metadata": {"name": "pv1"},
        "spec": {"local": {"path": str(tmp_path / "disk")}, "claimRef": meta},
    }
    cache.volumes.set(msgspec.convert(volume, core_v1.PersistentVolume))
    return VolumeManager(config, cache, clock=lambda: 0.0, tmpfs=True, certificates=PodCertificates(None))


async def test_volumes_are_mounted_at_the_paths_of_the_kubelet_until_the_pod_is_removed(
    manager, config, tmp_path, pod_factory
):
    pod = pod_factory({"volumes": VOLUMES})
    folder = PodFolder.of(config.pods_dir, pod)
    await manager.make(pod, PLACEMENT, None)
    await manager.make(pod, PLACEMENT, None)
    for source in (folder.volume("scratch"), folder.volume("fast"), tmp_path / "disk"):
        (source / "file").write_text(source.name)
    volumes = config.root_dir / "pods/uid-web/volumes"
    assert {str(path.parent.relative_to(volumes)): path.read_text() for path in volumes.glob("*/*/file")} == {
        "kubernetes.io~empty-dir/scratch": "scratch",
        "kubernetes.io~empty-dir/fast": "fast",
        "kubernetes.io~local-volume/pv1": "disk",
    }
    assert not volumes.parent.stat().st_mode & 0o007
    await manager.remove(folder, everything=True)
    assert not list((config.root_dir / "pods").iterdir())
    assert (tmp_path / "disk/file").read_text() == "disk"


async def test_pod_gets_its_volumes_even_if_the_directory_of_the_kubelet_is_unusable(
    manager, config, pod_factory, caplog
):
    config.root_dir.touch()
    pod = pod_factory({"volumes": VOLUMES})
    await manager.make(pod, PLACEMENT, None)
    assert PodFolder.of(config.pods_dir, pod).volume("scratch").is_dir()
    assert "backup tools cannot find volume scratch" in caplog.text
