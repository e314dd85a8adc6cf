"""Tests the main paths of rollouts in a small simulated cluster. The suite `fleet_updates` has many more."""

import asyncio

import pytest

from edgekube.api.edge.staged_rollouts import POLICY_ANNOTATION, abort_patch, reported_state
from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.resource import key_of
from tests.support.rollouts import CRASHING, GOOD, KINDS, MISTYPED, OLD, Fleet, start_fleet, until
from tests.support.simulated_cluster import template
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


@pytest.mark.parametrize("kind", KINDS)
async def test_pod_without_a_policy_keeps_running_until_its_new_image_is_there(cluster, kind):
    fleet = Fleet(cluster, kind)
    await fleet.add_boards(1)
    await fleet.deploy(policy="", **{"strategy": {"type": "Recreate"}} if kind == "Deployment" else {})
    before = fleet.containers()
    await fleet.update(image=MISTYPED)
    await asyncio.sleep(30)
    assert (fleet.pulled(MISTYPED), fleet.containers()) == ({"pi000"}, before)
    (event,) = await cluster.events("UpdateDownloadFailed")
    assert "manifest unknown" in event.message
    await fleet.update(image=GOOD)
    await fleet.settle({GOOD: 1})


@pytest.mark.parametrize("kind", KINDS)
async def test_stable_revision_outlives_its_pods_and_replaces_a_deleted_pod_after_a_rollback(cluster, kind):
    fleet = await start_fleet(cluster, kind, boards=1, revisionHistoryLimit=0)
    await fleet.update(image=GOOD)
    await until(lambda: fleet.node("pi000").reason == "Soaking")
    await fleet.control(abort_patch(fleet.rollout))
    await until(lambda: fleet.node("pi000").state == "Pending", 60)
    await fleet.settle({OLD: 1})

    (deleted,) = cluster.pods("app")
    await cluster.client.delete(PODS, key_of(deleted))
    created = await until(
        lambda: [pod for pod in cluster.pods("app") if pod.metadata.uid != deleted.metadata.uid], 60
    )
    assert [(pod.spec.containers[0].image, pod.metadata.generation) for pod in created] == [(OLD, 1)]


@pytest.mark.parametrize("kind", ["DaemonSet", "Deployment"])
async def test_first_revision_is_announced_as_complete_only_after_it_has_worked(cluster, kind):
    fleet = Fleet(cluster, kind)
    await fleet.add_boards(1)
    await fleet.create_policy()
    spec = {"selector": {"matchLabels": {"app": "app"}}, "template": template("app", image=MISTYPED)}
    metadata = {"annotations": {POLICY_ANNOTATION: "careful"}}
    await cluster.create(fleet.resource, "app", metadata=metadata, spec=spec)
    await asyncio.sleep(30)
    assert reported_state(fleet.status)[0] == "Progressing"
    assert not await cluster.events("RolloutComplete")

    fleet.boards["pi000"].machine.pull_errors.clear()
    await until(lambda: reported_state(fleet.status)[0] == "Complete")
    await asyncio.sleep(5)
    assert len(await cluster.events("RolloutComplete")) == 1
