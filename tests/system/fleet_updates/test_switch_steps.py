"""Takes a simulated node offline after each step of an update in turn, and optionally reboots it.

A step is a change of a pod on the server or on the node. The API server, controllers, hub and kubelet are
real, and run in virtual time. The broker and the container runtime are fakes, and a reboot keeps unsynced
data.
"""

import asyncio
import itertools

import pytest

from edgekube.api.kinds.core_v1 import PODS
from tests.support.rollouts import KINDS, OLD, start_fleet, until
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]
pytestmark = [pytest.mark.looptime, pytest.mark.timeout(900)]

POLICY = {"waves": [], "soakSeconds": 5, "readyTimeoutSeconds": 20}
OUTAGE_SECONDS = 45
MAX_STEPS = 100


class Tripwire:
    """Disconnects a board as soon as a number of steps have happened."""

    def __init__(self, board):
        self._board = board
        self._remaining = 0
        self.is_tripped = False

    def arm(self, steps):
        self._remaining = steps
        self.is_tripped = False

    def count(self, _old, _new):
        self._remaining -= 1
        if self._remaining == 0:
            self.is_tripped = True
            self._board.cut_off()


@pytest.mark.parametrize("reboots", [False, True], ids=["link", "reboot"])
@pytest.mark.parametrize("is_good", [True, False], ids=["good", "crashing"])
@pytest.mark.parametrize("kind", KINDS)
async def test_offline_node_runs_one_working_version_and_the_rollout_ends_later(
    cluster, kind, is_good, reboots
):
    fleet = await start_fleet(cluster, kind, boards=1, policy=POLICY)
    (board,) = fleet.boards.values()
    tripwire = Tripwire(board)
    cluster.informers.of(PODS).subscribe(tripwire.count)
    board.link.cache.pods.subscribe(tripwire.count)
    working = OLD
    end = "Complete" if is_good else "RolledBack"
    for step in itertools.islice(itertools.count(1), MAX_STEPS):
        image = f"shop/app:step-{step}" if is_good else f"fake/exit:{step}"
        tripwire.arm(step)
        await fleet.update(image=image)
        await until(lambda: tripwire.is_tripped or fleet.status.phase == end)
        was_tripped = tripwire.is_tripped
        tripwire.arm(0)
        if was_tripped and reboots:
            await board.reboot()
            board.link.cache.pods.subscribe(tripwire.count)
        if was_tripped:
            await asyncio.sleep(OUTAGE_SECONDS)
            assert fleet.images()[board.name] in ({working, image} if is_good else {working}), f"step {step}"
        board.reconnect()
        working = image if is_good else working
        await fleet.reach(end)
        await fleet.settle({working: 1})
        await until(lambda: len(cluster.ready("app")) == 1)
        if not was_tripped:
            break
    assert 5 < step < MAX_STEPS
