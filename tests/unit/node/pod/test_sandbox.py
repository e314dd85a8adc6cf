"""A pod's container is created while its network is attached, and starts only afterwards."""

import asyncio

import pytest

from edgekube.network.base import NetworkError
from edgekube.testing.network import MemoryPodNetwork

pytestmark = pytest.mark.looptime


class SlowNetwork(MemoryPodNetwork):
    def __init__(self):
        super().__init__("127.8.0.0/24")
        self.outcomes = asyncio.Queue()

    async def attach(self, uid, hostname, **more):
        if error := await self.outcomes.get():
            raise error
        return await super().attach(uid, hostname, **more)


@pytest.mark.parametrize("failures", [0, 2])
async def test_a_container_is_created_early_and_waits_for_its_network(rig, pod_of, failures):
    rig.network = SlowNetwork()
    rig.start()
    rig.put(pod_of())
    await rig.until(lambda: "Created" in rig.notes.reasons())
    for _ in range(failures):
        rig.network.outcomes.put_nowait(NetworkError("policies cannot be enforced"))
    await asyncio.sleep(30)
    assert ("FailedCreatePodSandBox" in rig.notes.reasons()) == bool(failures)
    assert "Started" not in rig.notes.reasons()
    rig.network.outcomes.put_nowait(None)
    await rig.until(lambda: rig.notes.last().phase == "Running")
    assert len(rig.machine.containers) == 1
