"""Tests that the pods of a rollout obey the scheduler's rules."""

import asyncio
from unittest.mock import AsyncMock

import pytest

from edgekube.api.edge.pod_rollouts import update_of
from edgekube.api.edge.staged_rollouts import abort_patch, pin_patch
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.node_v1 import RUNTIME_CLASSES
from edgekube.api.resource import Key, key_of
from edgekube.server.controllers.rollouts.placement import RECHECK_SECONDS, PlacementChecks
from edgekube.server.controllers.rollouts.steps import Action, Goal, Step
from edgekube.server.controllers.rollouts.workload import Fit, replicas_of
from tests.support.controllers.placement import placement_of
from tests.support.rollout_states import node, owner, pod, workload
from tests.support.rollouts import APP, CRASHING, GOOD, OLD, Fleet, start_app, start_fleet, until
from tests.support.simulated_cluster_fixtures import api_config, cluster
from tests.support.tables import cases

__all__ = ["api_config", "cluster"]
pytestmark = pytest.mark.looptime

CLOSED = {"unschedulable": True, "taints": [{"key": "stolen", "effect": "NoSchedule"}]}
NEW = {"containers": [{"name": "main", "image": GOOD}]}
VOLUME = {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}


def extended(*values):
    return pytest.param(*values, marks=pytest.mark.extended)


async def set_node(cluster, name, spec):
    await cluster.client.patch(core.NODES, Key("", name), {"spec": spec})


async def fleet_with_volume(cluster, kind, *, boards, mode="ReadWriteOnce"):
    """Return a fleet with the claim `data`, which every node can use."""
    fleet = Fleet(cluster, kind)
    await fleet.add_boards(boards)
    common = {"accessModes": [mode], "storageClassName": "manual"}
    size = {"storage": "1Mi"}
    spec = common | {"capacity": size, "hostPath": {"path": str(cluster.folder)}}
    await cluster.create(core.PERSISTENT_VOLUMES, "data", metadata={"namespace": ""}, spec=spec)
    await cluster.create(
        core.PERSISTENT_VOLUME_CLAIMS, "data", spec=common | {"resources": {"requests": size}}
    )
    return fleet


async def test_two_versions_never_share_a_read_write_once_pod_volume(cluster):
    fleet = await start_app(
        await fleet_with_volume(cluster, "Deployment", boards=1, mode="ReadWriteOncePod"), **VOLUME
    )
    await fleet.change(NEW)
    for _ in range(20):
        assert "+" not in fleet.images()["pi000"]
        await asyncio.sleep(0.5)
    await fleet.settle({GOOD: 1})


@pytest.mark.parametrize("kind", ["Deployment", extended("DaemonSet"), extended("StatefulSet")])
async def test_closed_node_receives_no_new_secret_until_it_is_opened(cluster, kind):
    fleet = await start_app(Fleet(cluster, kind))
    secrets = fleet.boards["pi000"].link.cache.secrets
    before = fleet.containers()
    await cluster.create(core.SECRETS, "login")
    await set_node(cluster, "pi000", CLOSED)
    await fleet.change(NEW | {"imagePullSecrets": [{"name": "login"}]})
    await asyncio.sleep(20)
    assert (list(secrets), fleet.containers(), fleet.node("pi000").reason) == ([], before, "Unschedulable")
    await set_node(cluster, "pi000", dict.fromkeys(CLOSED))
    await fleet.settle({GOOD: 1}, 60)
    assert list(secrets)


@pytest.mark.parametrize("kind", ["StatefulSet", extended("DaemonSet"), extended("Deployment")])
async def test_pod_keeps_running_while_its_admitted_replacement_fits_nowhere(cluster, kind):
    fleet = await start_app(Fleet(cluster, kind))
    before = fleet.containers()
    scheduling = {"nodeSelector": {"sandbox": "yes"}}
    await cluster.create(
        RUNTIME_CLASSES, "safe", metadata={"namespace": ""}, handler="crun", scheduling=scheduling
    )
    await fleet.change(NEW | {"runtimeClassName": "safe"})
    assert "node affinity/selector" in (await fleet.reach("Blocked", 20)).message
    assert (fleet.containers(), fleet.pulled(GOOD)) == (before, set())
    await cluster.client.patch(core.NODES, Key("", "pi000"), {"metadata": {"labels": {"sandbox": "yes"}}})
    await until(lambda: fleet.pulled(GOOD), 30)


@pytest.mark.parametrize(
    ("kind", "when_offline"),
    [
        ("StatefulSet", "stop"),
        ("DaemonSet", "stop"),
        extended("Deployment", "stop"),
        extended("StatefulSet", "run"),
        extended("DaemonSet", "run"),
        extended("Deployment", "run"),
    ],
)
async def test_rollback_works_on_a_node_that_was_closed_during_the_soak(cluster, kind, when_offline):
    """With `when-offline: stop`, the pod is recreated. Otherwise, it runs on trial."""
    fleet = await start_app(Fleet(cluster, kind))
    await fleet.change(NEW, annotations={"edgekube.io/when-offline": when_offline})
    await until(lambda: fleet.node("pi000").reason == "Soaking")
    await set_node(cluster, "pi000", CLOSED)
    await fleet.control(abort_patch(fleet.rollout))
    await fleet.settle({OLD: 1}, 60)


@pytest.mark.parametrize(
    ("kind", "event"),
    [
        ("Deployment", "drain"),
        ("StatefulSet", "removal"),
        extended("Deployment", "deletion"),
        extended("Deployment", "removal"),
        extended("StatefulSet", "deletion"),
        extended("StatefulSet", "drain"),
    ],
)
async def test_old_version_never_starts_on_the_data_of_the_soaking_one(cluster, kind, event):
    fleet = await start_app(await fleet_with_volume(cluster, kind, boards=2), **VOLUME)
    (first,) = cluster.ready("app")
    await fleet.change(NEW)
    await until(lambda: fleet.node(first).reason == "Soaking" and len(cluster.pods("app")) == 1)
    (pod,) = cluster.pods("app")
    images = set()
    cluster.informers.of(core.PODS).subscribe(
        lambda _old, new: new and images.add(new.spec.containers[0].image)
    )
    if event == "drain":
        await set_node(cluster, first, CLOSED)
    elif event == "removal":
        fleet.boards[first].cut_off()
        await cluster.client.delete(core.NODES, Key("", first))
    await cluster.client.delete(core.PODS, key_of(pod), grace=0 if event == "removal" else 1)
    await fleet.reach("Complete", 200)
    assert images == {pod.spec.containers[0].image}


@pytest.mark.extended
async def test_pod_moves_if_its_new_version_fits_only_on_another_node(cluster):
    fleet = Fleet(cluster, "Deployment")
    await fleet.add_boards(2)
    await start_app(fleet, nodeSelector={"kubernetes.io/hostname": "pi000"})
    await fleet.change(NEW | {"nodeSelector": {"kubernetes.io/hostname": "pi001"}})
    await fleet.reach("Complete", 200)
    assert fleet.images() == {"pi000": "", "pi001": GOOD}


@pytest.mark.parametrize("kind", ["Deployment", extended("DaemonSet"), extended("StatefulSet")])
async def test_pod_without_a_policy_is_also_kept_if_its_next_version_fits_nowhere(cluster, kind):
    fleet = Fleet(cluster, kind)
    await fleet.add_boards(1)
    await fleet.deploy(policy="", **{"strategy": {"type": "Recreate"}} if kind == "Deployment" else {})
    before = fleet.containers()
    await fleet.update(image=GOOD, resources={"requests": {"memory": "64Gi"}})
    await asyncio.sleep(20)
    assert fleet.containers() == before
    await fleet.update(resources={"requests": {"memory": "64Mi"}})
    await fleet.settle({GOOD: 1}, 30)


@pytest.mark.parametrize("kind", ["Deployment", extended("DaemonSet"), extended("StatefulSet")])
async def test_pod_is_kept_only_if_its_next_version_exceeds_a_quota_by_itself(cluster, kind):
    fleet = Fleet(cluster, kind)
    await fleet.add_boards(1)
    await fleet.deploy(policy="", **{"strategy": {"type": "Recreate"}} if kind == "Deployment" else {})
    hard = {"pods": "1", "requests.memory": "64Mi", "requests.cpu": "1"}
    await cluster.create(core.RESOURCE_QUOTAS, "one", spec={"hard": hard})
    defaults = {"type": "Container", "defaultRequest": {"cpu": "10m"}}
    await cluster.create(core.LIMIT_RANGES, "defaults", spec={"limits": [defaults]})
    await asyncio.sleep(5)
    before = fleet.containers()
    await fleet.update(image=GOOD, resources={"requests": {"memory": "65Mi"}})
    await asyncio.sleep(20)
    assert fleet.containers() == before
    assert not any(map(update_of, cluster.pods())), "The node must not download a version that cannot start."
    await fleet.update(resources={"requests": {"memory": "64Mi"}})
    await fleet.settle({GOOD: 1}, 60)


@pytest.mark.parametrize(
    ("kind", "obstacle"),
    [
        ("DaemonSet", "port"),
        ("Deployment", "quota"),
        extended("StatefulSet", "quota"),
        extended("DaemonSet", "quota"),
    ],
)
async def test_pod_is_kept_if_its_node_or_quota_fills_up_during_the_download(cluster, kind, obstacle):
    fleet = Fleet(cluster, kind)
    await fleet.add_boards(1)
    await fleet.deploy(policy="", **{"strategy": {"type": "Recreate"}} if kind == "Deployment" else {})
    await cluster.create(core.RESOURCE_QUOTAS, "memory", spec={"hard": {"requests.memory": "64Mi"}})
    machine = fleet.boards["pi000"].machine
    machine.pull_errors["shop"] = "no such host"
    machine.unreachable.add("shop")
    ports = [{"containerPort": 53, "hostPort": 53}] if obstacle == "port" else []
    needs = {"ports": ports, "resources": {"requests": {"memory": "40Mi" if obstacle == "quota" else "1Mi"}}}
    await fleet.update(image=GOOD, **needs)
    await asyncio.sleep(5)
    neighbor = {"name": "main", "image": "fake/sleep", **needs}
    await cluster.create(
        core.PODS, "dns", spec={"containers": [neighbor], "automountServiceAccountToken": False}
    )
    await asyncio.sleep(5)
    machine.pull_errors.clear()
    machine.unreachable.clear()
    await asyncio.sleep(60)
    assert fleet.images() == {"pi000": OLD}
    await cluster.client.delete(core.PODS, Key("default", "dns"))
    await fleet.settle({GOOD: 1}, 60)


@pytest.mark.parametrize("kind", ["Deployment", "StatefulSet"])
async def test_drained_pod_keeps_its_version_while_it_waits_for_its_only_node(cluster, kind):
    fleet = await start_app(await fleet_with_volume(cluster, kind, boards=1), **VOLUME)
    await fleet.change(NEW)
    await until(lambda: fleet.node("pi000").reason == "Soaking" and len(cluster.pods("app")) == 1)
    await set_node(cluster, "pi000", {"unschedulable": True})
    await cluster.client.delete(core.PODS, key_of(cluster.pods("app")[0]))
    await asyncio.sleep(100)
    assert [pod.spec.containers[0].image for pod in cluster.pods("app")] == [GOOD]
    await set_node(cluster, "pi000", {"unschedulable": None})
    await fleet.reach("Complete", 60)


@pytest.mark.parametrize("kind", ["Deployment", extended("StatefulSet")])
async def test_release_at_zero_replicas_reaches_only_the_canary(cluster, kind):
    fleet = await start_fleet(cluster, kind, boards=2)
    await cluster.client.patch(fleet.resource, APP, {"spec": {"replicas": 0}})
    await until(lambda: not cluster.pods("app"))
    await fleet.update(image=CRASHING)
    await cluster.client.patch(fleet.resource, APP, {"spec": {"replicas": 2}})
    await fleet.reach("RolledBack", 100)
    assert len(fleet.pulled(CRASHING)) == 1
    await fleet.settle({OLD: 2}, 60)


@pytest.mark.parametrize("kind", ["Deployment", "StatefulSet"])
async def test_volume_of_a_lost_canary_gets_a_new_pod_only_after_the_owner_decides(cluster, kind):
    fleet = await start_app(await fleet_with_volume(cluster, kind, boards=2), **VOLUME)
    (first,) = cluster.ready("app")
    await fleet.change(NEW)
    await until(lambda: fleet.node(first).reason == "Soaking" and len(cluster.pods("app")) == 1)
    await fleet.disconnect([first])
    await cluster.client.delete(core.PODS, key_of(cluster.pods("app")[0]), grace=0)
    await asyncio.sleep(10)
    assert (cluster.pods("app"), fleet.status.reason) == ([], "NodeLost")
    await fleet.control(pin_patch(first, fleet.status.stable_revision))
    await until(lambda: cluster.ready("app"), 30)
    assert [pod.spec.containers[0].image for pod in cluster.pods("app")] == [GOOD]


def recreation(app, **goal):
    """Return the step that recreates the pod a."""
    (replica,) = (each for each in replicas_of(app) if each.pod.metadata.name == "a")
    return Step(Action.RECREATE, replica, Goal(revision="new", id="new-0", **goal))


async def checked(app, *, taints=(), **goal):
    """Check the pod a at the time 100 in a cluster with one node. Return the checks and the result."""
    checks = PlacementChecks(AsyncMock(return_value=placement_of([node("a", taints=taints)], app.pods)), {})
    return checks, await checks.check(app, recreation(app, **goal), admitted=app.new_pod("new"), now=100)


async def test_refusal_is_planned_at_once_and_checked_again_while_it_matters():
    app = workload([pod("a")])
    checks, _ = await checked(app, taints=CLOSED["taints"])
    assert checks.requeue_after(100) == 0
    checks.begin(app, (), offline={"a"})
    assert checks.requeue_after(100) is None
    assert checks.begin(app, ()).fits
    assert (checks.requeue_after(101), checks.due(101)) == (RECHECK_SECONDS - 1, [])
    assert checks.due(100 + RECHECK_SECONDS) == [recreation(app)]
    assert not checks.begin(app, withdrawn={"new"}).fits


@pytest.mark.parametrize(("recovering", "delay"), [("a", 0), ("b", RECHECK_SECONDS)])
async def test_rollback_does_not_wait_for_the_next_check_of_its_node(recovering, delay):
    app = workload([pod("a")])
    checks, _ = await checked(app, taints=CLOSED["taints"])
    checks.begin(app, ())
    checks.reconsider({recovering})
    assert checks.requeue_after(100) == delay


@pytest.mark.parametrize(("is_untested", "expected"), [(False, "RETURN"), (True, "CLOSED")])
async def test_closed_node_recovers_only_with_a_revision_that_it_ran_before(is_untested, expected):
    _, fit = await checked(
        workload([pod("a")]), taints=CLOSED["taints"], is_recovery=True, is_untested=is_untested
    )
    assert fit.destination.name == expected


@pytest.mark.parametrize(
    ("strategy", "policy", "is_refused"),
    [("Recreate", "", False), ("Recreate", "careful", True), ("RollingUpdate", "", True)],
)
async def test_room_of_other_replicas_counts_only_if_they_all_stop_first(strategy, policy, is_refused):
    large = {"containers": [{"name": "main", "resources": {"requests": {"memory": "600Mi"}}}]}
    deployment = owner(policy=policy, strategy={"type": strategy})
    _, fit = await checked(workload([pod("a"), pod("a2", spec=large)], new_spec=large, owner=deployment))
    assert fit.is_refused == is_refused


@pytest.mark.parametrize(("old", "new", "is_refused"), [(VOLUME, {}, True), ({}, VOLUME, False)])
async def test_stateful_set_is_checked_with_the_claims_of_the_replaced_pod(old, new, is_refused):
    """The claim does not exist, so a pod that uses it fits nowhere."""
    stateful_set = owner("StatefulSet", volumeClaimTemplates=[{"metadata": {"name": "data"}}])
    _, fit = await checked(workload([pod("a", spec=old)], new_spec=new, owner=stateful_set))
    assert fit.is_refused == is_refused


UNBOUND = {"spec": {"nodeName": ""}, "waiting": "ContainerCreating"}
UNSCHEDULABLE = {"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}


@cases(
    "pods, missing, is_recovery, is_allowed",
    {
        "scheduled": ([pod("a"), pod("b")], 0, False, True),
        "not created": ([pod("a")], 1, False, False),
        "not scheduled": ([pod("a"), pod("b", **UNBOUND)], 0, False, False),
        "fits nowhere": ([pod("a"), pod("b", conditions=[UNSCHEDULABLE], **UNBOUND)], 0, False, True),
        "rollback": ([pod("a")], 1, True, True),
        "not working": ([pod("a", waiting="ErrImagePull")], 1, False, True),
    },
)
def test_working_pod_is_kept_while_another_replica_may_take_its_room(pods, missing, is_recovery, is_allowed):
    checks = PlacementChecks(AsyncMock(), {})
    app = checks.begin(workload(pods, missing=missing), ())
    step = recreation(app, is_recovery=is_recovery)
    assert checks.allows(app, step, fit=Fit(needs_room=False))
    assert checks.allows(app, step, fit=Fit(needs_room=True)) == is_allowed


@pytest.mark.parametrize(("state", "is_refused"), [({}, True), (UNBOUND, False)])
async def test_pod_without_a_node_can_always_be_replaced(state, is_refused):
    _, fit = await checked(workload([pod("a", **state)]), taints=CLOSED["taints"])
    assert fit.is_refused == is_refused


@pytest.mark.parametrize("goal", [{"is_recovery": True}, {"is_untested": True}])
async def test_refusal_that_also_applies_to_a_recovery_is_kept_so_that_it_is_reported(goal):
    app = workload([pod("a")], new_spec={"nodeSelector": {"tpyo": "yes"}})
    checks, _ = await checked(app, **goal)
    checks.reconsider({"a"})
    assert checks.begin(app, ()).fits["a", "new"].is_refused


async def test_refusal_is_not_checked_again_after_its_revision_is_deleted():
    checks, _ = await checked(workload([pod("a")]), taints=CLOSED["taints"])
    assert checks.due(1000)
    checks.begin(workload([pod("a")], revision="old", revisions={"old": 1}), ())
    assert not checks.due(1000)


async def test_successful_check_is_not_repeated():
    checks, _ = await checked(workload([pod("a")]))
    assert checks.requeue_after(100) is None


async def test_stateful_set_can_drop_a_claim_that_no_longer_exists():
    _, fit = await checked(workload([pod("a", spec=VOLUME)], owner=owner("StatefulSet")))
    assert not fit.is_refused


@cases(
    "kind, policy, revision, is_refused",
    {
        "stops at the same time": ("Deployment", "", "old", False),
        "is updated": ("Deployment", "", "new", True),
        "has a policy": ("Deployment", "careful", "old", True),
        "has another ordinal": ("StatefulSet", "", "old", True),
    },
)
async def test_last_check_counts_a_neighbor_that_keeps_running(kind, policy, revision, is_refused):
    large = {"containers": [{"name": "main", "resources": {"requests": {"memory": "600Mi"}}}]}
    app = workload(
        [pod("a"), pod("a2", revision, spec=large)], new_spec=large, owner=owner(kind, policy=policy)
    )
    checks, _ = await checked(app)
    (fit,) = await checks.check_together(
        app, [recreation(app)], admitted={"new": app.new_pod("new")}, downloads={}
    )
    assert fit.is_refused == is_refused
