"""Fixtures that provide a node built from the in-memory fakes and running in virtual time."""

import asyncio

import pytest

from tests.support.kubelet.kubelet_harness import KubeletHarness, make_pod


@pytest.fixture
def pod_factory():
    """Return the function that builds test pods."""
    return make_pod


@pytest.fixture
async def harness(tmp_path):
    """Yield a simulated node whose agent has not been started yet."""
    simulated = KubeletHarness(tmp_path)
    yield simulated
    await simulated.stop()
    simulated.machine.power_off()
    with asyncio.get_running_loop().virtual_time():
        await asyncio.sleep(0.1)
