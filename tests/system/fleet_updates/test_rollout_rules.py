"""Tests each rule of staged rollouts and of downloading first, on a few simulated nodes in virtual time."""

import asyncio
import random
import time

import pytest

from edgekube.api.edge.pod_rollouts import UPDATE_ANNOTATION, update_of
from edgekube.api.edge.staged_rollouts import (
    POLICY_ANNOTATION,
    abort_patch,
    pause_patch,
    pin_patch,
    resume_patch,
)
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.edgekube_rollouts_v1 import ROLLOUT_POLICIES, STAGED_ROLLOUTS
from edgekube.api.resource import Key, key_of
from tests.support.rollouts import (
    APP,
    CRASHING,
    GOOD,
    KINDS,
    MISTYPED,
    OLD,
    SOAK_SECONDS,
    Fleet,
    start_fleet,
    until,
)
from tests.support.simulated_cluster import end, template
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]
pytestmark = pytest.mark.looptime
for_each_kind = pytest.mark.parametrize("kind", KINDS)
RECREATE = {"strategy": {"type": "Recreate"}}


async def soak_on_canary(fleet, **container):
    """Start a rollout of a good version, and wait until its canary soaks."""
    await fleet.update(**(container or {"image": GOOD}))
    await until(lambda: fleet.status.waves[0].phase == "Soaking")


async def patch_workload(fleet, patch):
    await fleet.cluster.client.patch(fleet.resource, APP, patch)


@for_each_kind
async def test_later_waves_wait_for_the_soak_and_an_idle_rollout_writes_nothing(cluster, kind):
    fleet = await start_fleet(cluster, kind)
    await soak_on_canary(fleet)
    await asyncio.sleep(SOAK_SECONDS - 20)
    assert fleet.pulled(GOOD) == {"pi000"}
    await fleet.reach("Complete")
    await fleet.settle({GOOD: 3})
    await asyncio.sleep(10)

    def versions():
        return [each.metadata.resource_version for each in (fleet.rollout, fleet.workload, *cluster.pods())]

    before = versions()
    await asyncio.sleep(700)
    assert versions() == before
    assert not any(UPDATE_ANNOTATION in pod.metadata.annotations for pod in cluster.pods())
    status = fleet.workload.status
    assert (status.updated_number_scheduled if kind == "DaemonSet" else status.updated_replicas) == 3


@for_each_kind
async def test_pause_abort_and_resume(cluster, kind):
    fleet = await start_fleet(cluster, kind)
    await soak_on_canary(fleet)
    await fleet.control(pause_patch())
    await asyncio.sleep(3 * SOAK_SECONDS)
    assert (fleet.status.phase, fleet.pulled(GOOD)) == ("Paused", {"pi000"})
    await fleet.control(abort_patch(fleet.rollout))
    assert (fleet.status.phase, fleet.status.reason) == ("RolledBack", "Aborted")
    await fleet.settle({OLD: 3})
    await fleet.control(resume_patch(fleet.rollout))
    await fleet.reach("Complete")
    await fleet.settle({GOOD: 3})


@for_each_kind
async def test_pinned_node_keeps_its_revision_and_can_move_to_another(cluster, kind):
    fleet = await start_fleet(cluster, kind, revisionHistoryLimit=0)
    first = fleet.status.revision
    await fleet.control(pin_patch("pi000", first))
    await fleet.update(image=GOOD)
    await fleet.reach("Complete")
    assert fleet.images() == {"pi000": OLD, "pi001": GOOD, "pi002": GOOD}
    assert fleet.node("pi000").state == "Pinned"
    await fleet.control(pin_patch("pi002", first))
    await fleet.control(pin_patch("pi000", None))
    await until(lambda: fleet.images() == {"pi000": GOOD, "pi001": GOOD, "pi002": OLD})


@for_each_kind
async def test_deleted_pod_returns_with_the_revision_of_its_node(cluster, kind):
    fleet = await start_fleet(cluster, kind, policy={"soakSeconds": 600})
    await soak_on_canary(fleet)
    before = fleet.containers()
    # A Deployment does not record the node of a pod, so each of its new pods gets the stable revision.
    for node in ("pi002",) if kind == "Deployment" else ("pi000", "pi002"):
        (pod,) = (pod for pod in cluster.pods("app") if pod.spec.node_name == node)
        await cluster.client.delete(core.PODS, key_of(pod))
        await until(lambda node=node: fleet.containers()[node] - before[node])
    await fleet.settle({GOOD: 1, OLD: 2})
    assert (fleet.images()["pi000"], fleet.pulled(GOOD)) == (GOOD, {"pi000"})


async def test_tolerated_failure_keeps_the_old_version_until_a_retry(cluster):
    fleet = await start_fleet(cluster, "DaemonSet", policy={"maxFailures": 1})
    fleet.boards["pi002"].machine.pull_errors[GOOD] = "no space left on device"
    await fleet.update(image=GOOD)
    await fleet.reach("Complete")
    assert (fleet.node("pi002").state, fleet.images()["pi002"]) == ("Failed", OLD)
    del fleet.boards["pi002"].machine.pull_errors[GOOD]
    await asyncio.sleep(400)
    assert fleet.images()["pi002"] == OLD
    await fleet.control(resume_patch(fleet.rollout))
    await fleet.settle({GOOD: 3})


async def test_failure_of_the_whole_first_wave_is_never_tolerated(cluster):
    fleet = await start_fleet(cluster, "DaemonSet", policy={"maxFailures": "100%"})
    await fleet.update(image=CRASHING)
    assert (await fleet.reach("RolledBack")).reason == "WaveFailed"
    assert fleet.pulled(CRASHING) == {"pi000"}


async def test_one_online_node_stands_in_for_an_offline_canary(cluster):
    selector = {"matchLabels": {"kubernetes.io/hostname": "pi002"}}
    fleet = await start_fleet(
        cluster, "DaemonSet", policy={"waves": [{"name": "lab", "nodeSelector": selector}]}
    )
    await fleet.disconnect(["pi002"])
    await fleet.update(image=CRASHING)
    await fleet.reach("RolledBack")
    await fleet.update(image=GOOD)
    await fleet.reach("Complete")
    fleet.boards["pi002"].reconnect()
    await fleet.settle({GOOD: 3})
    assert fleet.pulled(CRASHING) == {"pi000"}


async def test_first_wave_is_not_skipped_while_all_nodes_are_pinned(cluster):
    fleet = await start_fleet(cluster, "DaemonSet")
    await fleet.control({"spec": {"pins": dict.fromkeys(fleet.boards, fleet.status.revision)}})
    await fleet.update(image=CRASHING)
    await fleet.reach("Blocked")
    await fleet.control({"spec": {"pins": None}})
    await fleet.reach("RolledBack")
    assert fleet.pulled(CRASHING) == {"pi000"}


async def test_first_wave_is_not_skipped_while_the_partition_excludes_all_pods(cluster):
    strategy = {"type": "RollingUpdate", "rollingUpdate": {"partition": 3}}
    fleet = await start_fleet(cluster, "StatefulSet", updateStrategy=strategy)
    await fleet.update(image=CRASHING)
    assert fleet.status.phase == "Paused"
    await patch_workload(fleet, {"spec": {"updateStrategy": {"rollingUpdate": {"partition": 0}}}})
    await fleet.reach("RolledBack")
    assert fleet.pulled(CRASHING) == {"pi000"}


@pytest.mark.parametrize("kind", ["DaemonSet", "Deployment"])
async def test_offline_canary_keeps_its_place_after_its_updated_pod_is_evicted(cluster, kind):
    fleet = await start_fleet(cluster, kind, policy={"soakSeconds": 120})
    await soak_on_canary(fleet)
    await fleet.disconnect(["pi000"])
    (pod,) = (pod for pod in cluster.pods("app") if pod.spec.node_name == "pi000")
    await cluster.client.delete(core.PODS, key_of(pod))
    await asyncio.sleep(100)
    assert (fleet.pulled(GOOD), fleet.node("pi000").reason) == ({"pi000"}, "OfflineAfterSwitch")
    fleet.boards["pi000"].reconnect()
    await fleet.reach("Complete")


async def close_window(cluster):
    patch = {"spec": {"maintenanceWindow": {"hours": "12:00-13:00"}}}
    await cluster.client.patch(ROLLOUT_POLICIES, Key("default", "careful"), patch)


@pytest.mark.parametrize("is_aborted", [False, True])
async def test_node_leaves_an_undone_version_outside_the_window(cluster, is_aborted):
    fleet = await start_fleet(cluster, "DaemonSet", boards=2, policy={"soakSeconds": 600})
    await soak_on_canary(fleet)
    await close_window(cluster)
    await fleet.disconnect(["pi000"])
    if is_aborted:
        await fleet.control(abort_patch(fleet.rollout))
    await fleet.update(image=OLD)
    fleet.boards["pi000"].reconnect()
    await fleet.settle({OLD: 2}, 200)


@for_each_kind
async def test_canary_that_is_offline_in_its_trial_goes_back_alone_and_is_not_replaced(cluster, kind):
    fleet = await start_fleet(cluster, kind)
    canary = fleet.boards["pi000"]
    await fleet.update(image=CRASHING)
    await until(lambda: len(canary.starts) > 1)
    canary.cut_off()
    await asyncio.sleep(400)
    assert (fleet.status.phase, fleet.pulled(CRASHING)) == ("Blocked", {"pi000"})
    assert set(fleet.images().values()) == {OLD}
    canary.reconnect()
    await fleet.reach("RolledBack")


@for_each_kind
async def test_version_that_takes_its_node_offline_after_the_switch_reaches_no_other_node(cluster, kind):
    fleet = await start_fleet(cluster, kind, policy={"soakSeconds": 120})
    await soak_on_canary(fleet)
    await fleet.disconnect(["pi000"])
    await asyncio.sleep(400)
    assert (fleet.status.phase, fleet.status.reason) == ("Blocked", "NodeLost")
    assert fleet.pulled(GOOD) == {"pi000"}
    await fleet.control(pin_patch("pi000", fleet.status.stable_revision))
    await until(lambda: fleet.images()["pi001"] == GOOD)


async def test_nodes_download_at_once_but_switch_only_in_the_maintenance_window(cluster):
    fleet = await start_fleet(cluster, "DaemonSet", policy={"maintenanceWindow": {"hours": "00:20-01:00"}})
    await fleet.update(image=GOOD)
    await until(lambda: fleet.node("pi000").reason == "OutsideWindow")
    assert fleet.pulled(GOOD) == {"pi000"}
    await until(lambda: GOOD in fleet.images().values(), 1800)
    assert time.localtime(cluster.clock()).tm_min >= 20
    await fleet.reach("Complete")


@for_each_kind
async def test_rollout_continues_after_a_restart_of_the_server(cluster, kind):
    fleet = await start_fleet(cluster, kind)
    await soak_on_canary(fleet)
    await end(cluster.tasks)
    cluster.start()
    await until(lambda: fleet.rollout)
    await asyncio.sleep(SOAK_SECONDS - 20)
    assert fleet.pulled(GOOD) == {"pi000"}
    await fleet.reach("Complete")
    await fleet.settle({GOOD: 3})


async def test_missing_policy_blocks_the_rollout(cluster):
    fleet = await start_fleet(cluster, "Deployment")
    await cluster.client.delete(ROLLOUT_POLICIES, Key("default", "careful"))
    await fleet.update(image=GOOD)
    await asyncio.sleep(100)
    assert (fleet.status.phase, fleet.status.reason, fleet.pulled(GOOD)) == (
        "Blocked",
        "PolicyNotFound",
        set(),
    )
    await fleet.create_policy()
    await until(lambda: fleet.status.waves[0].phase == "Soaking")
    assert fleet.pulled(GOOD) == {"pi000"}


@for_each_kind
async def test_policy_can_be_added_with_a_change_and_removed_during_a_trial(cluster, kind):
    fleet = Fleet(cluster, kind)
    await fleet.add_boards(3)
    await fleet.create_policy(minReadySeconds=60)
    await fleet.deploy(policy="", **(RECREATE if kind == "Deployment" else {}))
    container = {"name": "main", "image": GOOD, "imagePullPolicy": "IfNotPresent"}
    if kind != "DaemonSet":
        container["ports"] = [{"containerPort": 80, "hostPort": 8080}]
    annotations = {"annotations": {POLICY_ANNOTATION: "careful"}}
    await patch_workload(
        fleet, {"metadata": annotations, "spec": {"template": {"spec": {"containers": [container]}}}}
    )
    await until(lambda: fleet.rollout and fleet.status.nodes and fleet.node("pi000").reason == "Trial")
    assert fleet.pulled(GOOD) == {"pi000"}
    await patch_workload(fleet, {"metadata": {"annotations": {POLICY_ANNOTATION: None}}})
    await fleet.settle({GOOD: 3})
    await asyncio.sleep(30)
    assert fleet.rollout is None
    assert not any(UPDATE_ANNOTATION in pod.metadata.annotations for pod in cluster.pods())
    assert len(cluster.ready("app")) == 3


async def test_statefulset_change_beyond_images_recreates_pods_and_the_server_rolls_it_back(cluster):
    fleet = await start_fleet(cluster, "StatefulSet")
    await fleet.update(image=CRASHING, env=[{"name": "MODE", "value": "new"}])
    await fleet.reach("RolledBack")
    await fleet.settle({OLD: 3})
    assert fleet.pulled(CRASHING) == {"pi000"}
    await fleet.update(image=GOOD)
    await fleet.reach("Complete")
    await fleet.settle({GOOD: 3})


async def test_statefulset_partition_is_respected(cluster):
    strategy = {"type": "RollingUpdate", "rollingUpdate": {"partition": 2}}
    fleet = await start_fleet(cluster, "StatefulSet", updateStrategy=strategy)
    await fleet.update(image=GOOD)
    await fleet.reach("Complete")
    images = {pod.metadata.name: pod.spec.containers[0].image for pod in cluster.pods("app")}
    assert images == {"app-0": OLD, "app-1": OLD, "app-2": GOOD}


@pytest.mark.parametrize("kind", ["DaemonSet", "Deployment"])
async def test_pod_that_cannot_have_a_successor_is_recreated_wave_by_wave(cluster, kind):
    fleet = await start_fleet(cluster, kind, **(RECREATE if kind == "Deployment" else {}))
    stops = {"metadata": {"annotations": {"edgekube.io/when-offline": "stop"}}}
    await fleet.control(pause_patch())
    await patch_workload(fleet, {"spec": {"template": stops}})
    await fleet.update(image=GOOD)
    await fleet.control(resume_patch(fleet.rollout))
    await until(lambda: fleet.status.waves[0].phase == "Soaking")
    assert fleet.images() == {"pi000": GOOD, "pi001": OLD, "pi002": OLD}
    await fleet.reach("Complete")
    await fleet.settle({GOOD: 3})


async def test_mistyped_node_selector_removes_no_pod_of_a_daemonset(cluster):
    fleet = await start_fleet(cluster, "DaemonSet")
    before = fleet.containers()
    await patch_workload(fleet, {"spec": {"template": {"spec": {"nodeSelector": {"tpyo": "yes"}}}}})
    await fleet.reach("Blocked")
    await asyncio.sleep(100)
    assert fleet.containers() == before
    selector = {"tpyo": None, "kubernetes.io/hostname": "pi001"}
    await patch_workload(fleet, {"spec": {"template": {"spec": {"nodeSelector": selector}}}})
    await until(lambda: fleet.images() == {"pi000": "", "pi001": OLD, "pi002": ""})
    assert fleet.status.phase == "Complete"


async def test_version_that_admission_rejects_blocks_the_rollout_and_stops_no_pod(cluster):
    fleet = await start_fleet(cluster, "DaemonSet")
    before = fleet.containers()
    enforce = "pod-security.kubernetes.io/enforce"
    await cluster.client.patch(
        core.NAMESPACES, Key("", "default"), {"metadata": {"labels": {enforce: "baseline"}}}
    )
    await fleet.update(image=GOOD, securityContext={"privileged": True})
    assert "PodSecurity" in (await fleet.reach("Blocked")).message
    version = fleet.rollout.metadata.resource_version
    await asyncio.sleep(100)
    assert (fleet.containers(), fleet.rollout.metadata.resource_version) == (before, version)
    await cluster.client.patch(core.NAMESPACES, Key("", "default"), {"metadata": {"labels": {enforce: None}}})
    await fleet.reach("Complete")


async def test_download_uses_the_pull_secrets_of_the_service_account(cluster):
    fleet = await start_fleet(cluster, "DaemonSet", boards=1)
    secrets = {"imagePullSecrets": [{"name": "registry"}]}
    await cluster.client.patch(core.SERVICE_ACCOUNTS, Key("default", "default"), secrets)
    (pod,) = cluster.pods("app")
    await fleet.update(image=MISTYPED)
    update = await until(lambda: update_of(cluster.informers.of(core.PODS).get(key_of(pod))))
    assert (update.images, update.pull_secrets) == ((MISTYPED,), ("registry",))


async def test_deployment_scales_and_reports_its_progress_during_a_staged_rollout(cluster):
    fleet = await start_fleet(cluster, "Deployment", policy={"soakSeconds": 200}, progressDeadlineSeconds=30)

    def progressing():
        condition = find_condition(fleet.workload.status.conditions, "Progressing")
        return condition.status, condition.reason

    def sizes():
        return sorted(each.spec.replicas for each in cluster.informers.of(apps.REPLICA_SETS))

    await soak_on_canary(fleet)
    await asyncio.sleep(60)
    assert (progressing(), sizes()) == (("True", "StagedRollout"), [1, 2])
    for replicas in (2, 3):
        await patch_workload(fleet, {"spec": {"replicas": replicas}})
        await until(lambda replicas=replicas: len(cluster.ready("app")) == sum(sizes()) == replicas)
    await fleet.reach("Complete")
    assert (progressing(), sizes()) == (("True", "NewReplicaSetAvailable"), [0, 3])
    await fleet.update(image=MISTYPED)
    await until(lambda: progressing() == ("False", "ProgressDeadlineExceeded"))
    await fleet.update(image=GOOD)
    await until(lambda: progressing() == ("True", "NewReplicaSetAvailable"))
    assert fleet.status.phase == "Complete"


async def test_default_deployment_keeps_its_pods_available_and_replaces_those_of_an_offline_node(cluster):
    fleet = Fleet(cluster, "Deployment")
    await fleet.add_boards(3)
    await fleet.create_policy()
    strategy = {"rollingUpdate": {"maxUnavailable": 0, "maxSurge": 2}}
    spec = {"replicas": 6, "selector": {"matchLabels": {"app": "app"}}, "strategy": strategy}
    metadata = {"annotations": {POLICY_ANNOTATION: "careful"}}
    await cluster.create(
        fleet.resource, "app", metadata=metadata, spec={**spec, "template": template("app", image=OLD)}
    )
    await until(lambda: len(cluster.ready("app")) == 6)
    await fleet.disconnect(["pi002"])
    await until(lambda: len(cluster.ready("app")) == 6)
    for image, phase in ((CRASHING, "RolledBack"), (GOOD, "Complete")):
        await fleet.update(image=image)
        while fleet.status.phase == "Progressing":
            assert len(cluster.ready("app")) >= 6
            await asyncio.sleep(0.5)
        assert fleet.status.phase == phase
    fleet.boards["pi002"].reconnect()
    await until(lambda: [pod.spec.containers[0].image for pod in cluster.pods("app")] == [GOOD] * 6)
    await until(lambda: len(cluster.ready("app")) == 6)


@for_each_kind
@pytest.mark.parametrize("seed", range(3))
async def test_outcome_is_the_same_with_random_reboots_outages_and_server_restarts(cluster, kind, seed):
    fleet = await start_fleet(cluster, kind, policy={"soakSeconds": 20})
    chance = random.Random(seed)

    async def disturb():
        """Inject one fault at a random step of the rollout that is starting."""
        await asyncio.sleep(chance.choice((0, 0.5, 1, 3, 6, 12, 24)))
        board = chance.choice([fleet.boards["pi000"], *fleet.boards.values()])
        fault = chance.choice(("reboot", "outage", "both", "server"))
        if fault == "server":
            await end(cluster.tasks)
            cluster.start()
            await until(lambda: fleet.rollout)
        if fault in {"outage", "both"}:
            board.cut_off()
        if fault in {"reboot", "both"}:
            await board.reboot()
        await asyncio.sleep(chance.choice((5, 60)))
        board.reconnect()

    for image, phase, result in (
        (MISTYPED, "RolledBack", OLD),
        (CRASHING, "RolledBack", OLD),
        (GOOD, "Complete", GOOD),
    ):
        await fleet.update(image=image)
        await disturb()
        await disturb()
        await fleet.reach(phase, 600)
        await fleet.settle({result: 3}, 600)


async def test_typo_in_the_first_version_is_fixed_without_waves(cluster):
    fleet = Fleet(cluster, "DaemonSet")
    await fleet.add_boards(3)
    await fleet.create_policy(soakSeconds=3600)
    for board in fleet.boards.values():
        board.machine.pull_errors[OLD] = "manifest unknown"
    deploying = asyncio.create_task(fleet.deploy())
    await asyncio.sleep(30)
    await fleet.update(image=GOOD)
    await deploying
    assert set(fleet.images().values()) == {GOOD}


async def test_rollout_is_deleted_with_its_workload(cluster):
    fleet = await start_fleet(cluster, "StatefulSet", boards=1)
    await cluster.client.delete(STAGED_ROLLOUTS, fleet.key)
    await asyncio.sleep(5)
    assert fleet.status.phase == "Complete"
    await cluster.client.delete(fleet.resource, APP)
    await until(lambda: fleet.rollout is None)


@for_each_kind
async def test_without_a_policy_a_pod_waits_for_the_end_of_metered_hours(cluster, kind):
    fleet = Fleet(cluster, kind)
    await fleet.add_boards(1)
    await fleet.deploy(policy="", **(RECREATE if kind == "Deployment" else {}))
    board = fleet.boards["pi000"]
    board.machine.download_bytes[GOOD] = 100_000_000
    await board.annotate({"edgekube.io/metered-hours": "00:00-00:20"})
    before = fleet.containers()
    for image in (MISTYPED, GOOD):
        await fleet.update(image=image)
        await asyncio.sleep(200)
        assert (fleet.pulled(image), fleet.containers()) == ({"pi000"}, before)
    await fleet.settle({GOOD: 1}, 1800)
    assert fleet.rollout is None
