"""Sets up the volumes of a pod in a temporary directory."""

import base64

import msgspec
import pytest

from edgekube.agent.kubelet.env.downward import PodPlacement
from edgekube.agent.kubelet.volumes.manager import VolumeManager
from edgekube.agent.kubelet.volumes.pod_certificates import PodCertificates
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig

NOW = 1_700_000_000.0
CONFIG = {
    "metadata": {"name": "c", "namespace": "default"},
    "data": {"a": "1", "b": "2"},
    "binaryData": {"bin": "AAE="},
}
SECRET = {
    "metadata": {"name": "s", "namespace": "default"},
    "data": {"pw": base64.b64encode(b"hush").decode()},
}


async def token(audience, seconds):
    return f"token for {audience}", "2023-11-14T23:13:20Z"


@pytest.fixture
def config(tmp_path):
    return KubeletConfig(node_name="pi", node_ip="10.0.0.1", data_dir=tmp_path, cluster_dns=("10.96.0.10",))


@pytest.fixture
def manager(config):
    cache = ClusterCache()
    cache.config_maps.replace([msgspec.convert(CONFIG, core_v1.ConfigMap)])
    cache.secrets.replace([msgspec.convert(SECRET, core_v1.Secret)])
    cache.secrets.synced.set()
    return VolumeManager(config, cache, clock=lambda: NOW, tmpfs=False, certificates=PodCertificates(None))


async def set_up_volumes(manager, pod):
    return await manager.make(pod, PodPlacement("10.244.0.5", "10.0.0.1"), token)
