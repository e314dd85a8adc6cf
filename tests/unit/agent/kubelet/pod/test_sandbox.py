"""Test that a container is created during network attachment and starts only afterward."""

import asyncio

import pytest

from edgekube.host.network.base import NetworkError
from edgekube.testing.network import MemoryPodNetwork

pytestmark = pytest.mark.looptime


class SlowNetwork(MemoryPodNetwork):
    def __init__(self):
        super().__init__("127.8.0.0/24")
        self.outcomes = asyncio.Queue()

    async def attach(self, uid, hostname, **kwargs):
        if error := await self.outcomes.get():
            raise error
        return await super().attach(uid, hostname, **kwargs)


@pytest.mark.parametrize("failures", [0, 2])
async def test_container_is_created_early_but_starts_only_after_network_is_attached(
    harness, pod_factory, failures
):
    harness.network = SlowNetwork()
    harness.start()
    harness.put(pod_factory())
    await harness.until(lambda: "Created" in harness.reporter.reasons())
    for _ in range(failures):
        harness.network.outcomes.put_nowait(NetworkError("policies cannot be enforced"))
    await asyncio.sleep(30)
    assert ("FailedCreatePodSandBox" in harness.reporter.reasons()) == bool(failures)
    assert "Started" not in harness.reporter.reasons()
    harness.network.outcomes.put_nowait(None)
    await harness.until(lambda: harness.reporter.last().phase == "Running")
    assert len(harness.machine.containers) == 1
