"""Test the wait for the Podman service, which starts slowly on a board after a power cut."""

import asyncio
import tomllib

import pytest

from edgekube.host.runtime.base import RuntimeUnavailable
from edgekube.host.runtime.podman.service import PodmanService, ServicePaths, plan_idle_seconds


@pytest.mark.looptime
async def test_wait_for_the_podman_service_lasts_at_least_one_minute_before_it_fails(tmp_path):
    started_at = asyncio.get_running_loop().time()
    with pytest.raises(RuntimeUnavailable):
        await PodmanService(ServicePaths(tmp_path, tmp_path)).ready()
    assert asyncio.get_running_loop().time() - started_at > 60


@pytest.mark.parametrize(
    ("usual", "startup", "expected"), [(5, 0.4, 5), (5, 20, 20), (5, 999, 60), (0, 20, 0)]
)
def test_idle_time_grows_only_after_a_slow_start(usual, startup, expected):
    assert plan_idle_seconds(usual, startup) == expected


@pytest.mark.parametrize(("memory_mib", "expected"), [(421, 1), (900, 0)])
def test_only_a_small_node_downloads_one_layer_at_a_time(tmp_path, monkeypatch, memory_mib, expected):
    monkeypatch.setattr("edgekube.host.runtime.podman.service.machine_memory_bytes", lambda: memory_mib << 20)
    settings = PodmanService(ServicePaths(tmp_path, tmp_path)).configure()
    assert tomllib.loads(settings.read_text())["engine"]["image_parallel_copies"] == expected
