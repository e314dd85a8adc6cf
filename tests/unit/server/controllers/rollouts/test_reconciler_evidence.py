"""Tests in a small simulated cluster that a rollout continues only on recent evidence from its nodes."""

import asyncio

import pytest

from edgekube.api.edge.staged_rollouts import abort_patch, resume_patch
from tests.support.rollouts import GOOD, OLD, start_fleet, until
from tests.support.simulated_cluster import end
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]
pytestmark = pytest.mark.looptime
SHORT_SOAK = {"soakSeconds": 20}


def crash(board):
    (container,) = board.running("app")
    board.machine.end(container, 1)


async def test_canary_whose_outage_has_not_been_noticed_does_not_pass_its_soak(cluster, monkeypatch):
    fleet = await start_fleet(cluster, "DaemonSet", boards=2, policy=SHORT_SOAK)
    await fleet.update(image=GOOD)
    await until(lambda: fleet.node("pi000").reason == "Soaking")
    with monkeypatch.context() as patch:
        patch.setattr(fleet.boards["pi000"].link._connection, "publish", lambda *_: asyncio.sleep(0))
        await asyncio.sleep(30)
        assert fleet.pulled(GOOD) == {"pi000"}
    await fleet.reach("Complete", 120)


async def test_next_pod_is_recreated_only_after_the_previous_node_has_responded(cluster, monkeypatch):
    fleet = await start_fleet(cluster, "StatefulSet", boards=2, policy=SHORT_SOAK | {"waves": []})
    await fleet.update(image=GOOD, env=[{"name": "A", "value": "1"}])
    await until(lambda: any(node.reason == "Soaking" for node in fleet.status.nodes))
    (first,) = (name for name, image in fleet.images().items() if image == GOOD)
    with monkeypatch.context() as patch:
        patch.setattr(fleet.boards[first].link._connection, "publish", lambda *_: asyncio.sleep(0))
        await asyncio.sleep(15)
        assert OLD in fleet.images().values()
    await fleet.settle({GOOD: 2}, 120)


@pytest.mark.parametrize("kind", ["DaemonSet", "StatefulSet"])
async def test_single_crash_after_the_trial_is_undone_within_a_minute(cluster, kind):
    fleet = await start_fleet(cluster, kind, boards=1, policy={"readyTimeoutSeconds": 300})
    await fleet.update(image=GOOD)
    await until(lambda: fleet.node("pi000").reason == "Soaking")
    crash(fleet.boards["pi000"])
    await fleet.settle({OLD: 1}, 60)
    assert fleet.node("pi000").reason == "Crashed"


async def test_failure_while_catching_up_is_undone_and_stops_the_other_nodes(cluster):
    fleet = await start_fleet(cluster, "DaemonSet", policy=SHORT_SOAK | {"waves": []})
    await fleet.disconnect(["pi001", "pi002"])
    await fleet.update(image=GOOD)
    await fleet.reach("Complete")
    fleet.boards["pi001"].reconnect()
    await until(lambda: fleet.node("pi001").state == "Updated")
    crash(fleet.boards["pi001"])
    fleet.boards["pi002"].reconnect()
    await asyncio.sleep(60)
    assert fleet.images() == {"pi000": GOOD, "pi001": OLD, "pi002": OLD}
    assert fleet.status.reason == "TooManyFailures"
    await fleet.control(resume_patch(fleet.rollout))
    await fleet.settle({GOOD: 3})


async def test_aborted_version_can_be_applied_again_and_soaks_despite_an_unreliable_connection(cluster):
    fleet = await start_fleet(cluster, "DaemonSet", boards=1, policy={"soakSeconds": 100})
    await fleet.update(image=GOOD)
    await fleet.control(abort_patch(fleet.rollout))
    await fleet.update(image=OLD)
    await fleet.update(image=GOOD)
    await asyncio.sleep(70)
    await fleet.disconnect(["pi000"])
    fleet.boards["pi000"].reconnect()
    await fleet.reach("Complete", 80)


@pytest.mark.parametrize("seconds", [0.5, 40])
async def test_pod_that_its_own_node_has_stopped_is_no_failure(cluster, seconds):
    fleet = await start_fleet(cluster, "Deployment", boards=1, policy=SHORT_SOAK)
    await fleet.update(image=GOOD)
    await until(lambda: fleet.node("pi000").reason == "Soaking")
    (worker,) = (each for each in fleet.boards["pi000"].kubelet.workers.values() if each.running)
    worker.suspend(1, holder="volume")
    await asyncio.sleep(seconds)
    worker.resume("volume")
    await fleet.reach("Complete", 60)


@pytest.mark.parametrize(("seconds", "image"), [(10, GOOD), (50, OLD)])
async def test_start_of_the_server_excuses_only_a_restart_that_a_restore_explains(cluster, seconds, image):
    fleet = await start_fleet(cluster, "DaemonSet", boards=1, policy={"soakSeconds": 100})
    await fleet.update(image=GOOD)
    await until(lambda: fleet.node("pi000").reason == "Soaking")
    await end(cluster.tasks)
    cluster.start()
    await asyncio.sleep(seconds)
    crash(fleet.boards["pi000"])
    await asyncio.sleep(30)
    assert fleet.images() == {"pi000": image}


async def test_rollback_of_an_ordered_stateful_set_does_not_wait_for_an_offline_pod(cluster):
    policy = {"waves": [], "soakSeconds": 100}
    fleet = await start_fleet(
        cluster, "StatefulSet", boards=2, policy=policy, podManagementPolicy="OrderedReady"
    )
    await fleet.update(image=GOOD, env=[{"name": "A", "value": "1"}])
    await until(lambda: all(node.reason == "Soaking" for node in fleet.status.nodes))
    nodes = {pod.metadata.name: pod.spec.node_name for pod in cluster.pods("app")}
    await fleet.disconnect([nodes["app-0"]])
    crash(fleet.boards[nodes["app-1"]])
    await until(lambda: fleet.images()[nodes["app-1"]] == OLD, 60)
