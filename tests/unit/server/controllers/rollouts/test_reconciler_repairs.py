"""Tests in a simulated cluster that the node pi002 keeps `OLD` while the stable revision fails elsewhere."""

import asyncio

import pytest

from edgekube.api.edge.staged_rollouts import POLICY_ANNOTATION, abort_patch, pin_patch
from edgekube.api.kinds.core_v1 import NODES, PODS
from edgekube.api.resource import Key, key_of
from tests.support.rollouts import APP, GOOD, OLD, Fleet, start_fleet, until
from tests.support.simulated_cluster import template
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]
pytestmark = pytest.mark.looptime

LATER = "shop/app:3"
UPDATED = ("pi000", "pi001")
OUTAGES = [{"key": "node.kubernetes.io/unreachable", "operator": "Exists"}]


async def start(cluster, kind, **spec):
    fleet = await start_fleet(cluster, kind, policy={"soakSeconds": 20}, **spec)
    return await break_stable_revision(fleet)


async def break_stable_revision(fleet):
    """Release `GOOD` while pi002 is offline, and let it fail on the other nodes before pi002 returns."""
    await fleet.disconnect(["pi002"])
    await fleet.update(image=GOOD)
    await fleet.reach("Complete")
    crash(fleet, GOOD, fleet.boards)
    await until(lambda: all(fleet.node(name).needs_repair for name in UPDATED))
    fleet.boards["pi002"].reconnect()
    await until(lambda: fleet.node("pi002").state != "Offline")
    return fleet


def crash(fleet, image, names):
    for name in names:
        fleet.boards[name].machine.crash(image)


async def delete_pods(fleet, names, *, seconds=60):
    for pod in fleet.cluster.pods("app"):
        if pod.spec.node_name in names:
            await fleet.cluster.client.delete(PODS, key_of(pod))
    await asyncio.sleep(seconds)


async def test_failed_undo_leaves_the_older_node_alone_even_in_the_next_rollout(cluster):
    fleet = await start(cluster, "DaemonSet")
    crash(fleet, OLD, UPDATED)
    await fleet.update(image=OLD)
    await fleet.reach("RolledBack")
    await asyncio.sleep(30)
    assert len(fleet.boards["pi002"].machine.starts) == 1

    crash(fleet, LATER, fleet.boards)
    await fleet.update(image=LATER)
    await fleet.reach("Blocked")
    assert len(fleet.boards["pi002"].machine.starts) == 1


async def test_cordon_is_still_handled_if_a_withdrawn_revision_is_the_fallback_or_the_pin(cluster):
    fleet = await start(cluster, "Deployment", tolerations=OUTAGES)
    stable = fleet.status.stable_revision
    await fleet.control({"spec": {"paused": True}})
    await fleet.update(image=OLD)
    await fleet.control(abort_patch(fleet.rollout))
    await fleet.control({"spec": {"paused": False, "pins": dict.fromkeys(UPDATED, stable)}})
    await fleet.update(image=LATER)
    await until(lambda: fleet.node("pi002").reason == "Soaking")
    await cluster.client.patch(NODES, Key("", "pi002"), {"spec": {"unschedulable": True}})
    await fleet.control(abort_patch(fleet.rollout))
    await until(lambda: fleet.node("pi002").state == "Pending")
    assert fleet.images()["pi002"] == OLD

    await fleet.control(pin_patch("pi002", fleet.status.revision))
    await until(lambda: fleet.node("pi002").reason == "Unschedulable")


@pytest.mark.parametrize("step", ["abort", "undo"])
async def test_deleted_pod_of_the_older_node_does_not_get_the_failing_revision(cluster, step):
    fleet = await start(cluster, "Deployment")
    await fleet.control({"spec": {"paused": True}})
    await fleet.update(image=LATER if step == "abort" else OLD)
    if step == "abort":
        await fleet.control(abort_patch(fleet.rollout))
    await delete_pods(fleet, ["pi002"])
    assert fleet.images()["pi002"] == OLD
    assert not any(fleet.status.stable_revision in name for name in fleet.boards["pi002"].machine.starts)


async def test_deleting_the_failing_pods_does_not_release_the_older_node(cluster):
    fleet = await start(cluster, "Deployment")
    crash(fleet, LATER, fleet.boards)
    await fleet.update(image=LATER)
    await delete_pods(fleet, UPDATED)
    assert "pi002" not in fleet.pulled(LATER)


async def test_older_node_catches_up_when_the_broken_nodes_no_longer_run_the_app(cluster):
    fleet = await start(cluster, "Deployment")
    crash(fleet, LATER, UPDATED)
    await fleet.update(image=LATER)
    await fleet.reach("Blocked")
    await fleet.cluster.client.patch(fleet.resource, APP, {"spec": {"replicas": 1}})
    await until(lambda: fleet.images()["pi002"] == LATER)


@pytest.mark.parametrize("is_blocked", [False, True])
async def test_each_node_gets_its_own_revision_after_all_pods_were_deleted(cluster, is_blocked):
    fleet = await start(cluster, "Deployment")
    if is_blocked:
        crash(fleet, LATER, fleet.boards)
        await fleet.update(image=LATER)
        await fleet.reach("Blocked")
    await delete_pods(fleet, fleet.boards)
    assert fleet.images()["pi002"] == OLD
    assert len(fleet.boards["pi002"].machine.starts) == 2


@pytest.mark.parametrize("kind", ["Deployment", "StatefulSet"])
async def test_drain_does_not_start_the_older_revision_on_the_files_of_another_node(cluster, kind, tmp_path):
    fleet = Fleet(cluster, kind)
    await fleet.add_boards(3)
    await fleet.create_policy(soakSeconds=20)
    volumes = [{"name": "data", "hostPath": {"path": str(tmp_path / "data")}}]
    pod = template("app", image=OLD, tolerations=OUTAGES, volumes=volumes)
    pod["spec"]["containers"][0]["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    spec = {"selector": {"matchLabels": {"app": "app"}}, "template": pod, "replicas": 3}
    metadata = {"annotations": {POLICY_ANNOTATION: "careful"}}
    await cluster.create(fleet.resource, "app", metadata=metadata, spec=spec)
    await fleet.settle({OLD: 3})
    await break_stable_revision(fleet)
    await fleet.control({"spec": {"paused": True}})
    await fleet.update(image=LATER)
    await fleet.control(abort_patch(fleet.rollout))

    await cluster.client.patch(NODES, Key("", "pi002"), {"spec": {"unschedulable": True}})
    await delete_pods(fleet, ["pi002"], seconds=20)
    assert [each.spec.containers[0].image for each in cluster.pods("app")] == [GOOD] * 3
