"""Tests the main paths of rollouts in a small simulated cluster. The suite `fleet_updates` has many more."""

import asyncio

import pytest

from tests.support.rollouts import CRASHING, GOOD, MISTYPED, OLD, Fleet, start_fleet
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]
pytestmark = pytest.mark.looptime


@pytest.mark.parametrize(
    "kind", ["DaemonSet", "Deployment", pytest.param("StatefulSet", marks=pytest.mark.extended)]
)
async def test_bad_versions_are_rolled_back_and_a_good_one_is_rolled_out(cluster, kind):
    fleet = await start_fleet(cluster, kind, boards=2, policy={"soakSeconds": 10})
    before = fleet.containers()

    await fleet.update(image=MISTYPED)
    assert "manifest unknown" in (await fleet.reach("RolledBack")).message
    assert fleet.containers() == before

    await fleet.update(image=CRASHING)
    await fleet.reach("RolledBack")
    await fleet.settle({OLD: 2})
    assert fleet.node("pi000").reason == "RolledBack"
    assert fleet.pulled(MISTYPED) == fleet.pulled(CRASHING) == {"pi000"}

    await fleet.update(image=GOOD)
    await fleet.reach("Complete")
    await fleet.settle({GOOD: 2})


async def test_pod_on_a_metered_node_keeps_running_until_its_new_image_is_there(cluster):
    fleet = Fleet(cluster, "DaemonSet")
    await fleet.add_boards(1)
    await fleet.deploy(policy="")
    await fleet.boards["pi000"].annotate({"edgekube.io/connection": "metered"})
    before = fleet.containers()
    await fleet.update(image=MISTYPED)
    await asyncio.sleep(30)
    assert (fleet.pulled(MISTYPED), fleet.containers()) == ({"pi000"}, before)
    (event,) = await cluster.events("UpdateDownloadFailed")
    assert "manifest unknown" in event.message
    await fleet.update(image=GOOD)
    await fleet.settle({GOOD: 1})
