"""Tests updates that move an app from the node pi000 to pi001 or pi002, which cannot download at first."""

import asyncio

import pytest

from edgekube.api.edge.pod_rollouts import only_downloads
from edgekube.api.edge.staged_rollouts import POLICY_ANNOTATION
from edgekube.api.kinds.admissionregistration_v1 import VALIDATING_WEBHOOKS
from edgekube.api.kinds.apps_v1 import REPLICA_SETS
from edgekube.api.kinds.core_v1 import LIMIT_RANGES, NODES, PODS, RESOURCE_QUOTAS
from edgekube.api.resource import Key, key_of
from tests.support.rollouts import APP, GOOD, OLD, Fleet, until
from tests.support.simulated_cluster import template
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]
pytestmark = pytest.mark.looptime

RECREATE = {"strategy": {"type": "Recreate"}}
SURGE = {"strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}}}
HOST_PORT = {"ports": [{"containerPort": 80, "hostPort": 8080}]}
TARGETS = {"pi001", "pi002"}
workloads = pytest.mark.parametrize(
    ("kind", "spec"),
    [
        ("Deployment", RECREATE),
        ("StatefulSet", {"policy": "careful"}),
        pytest.param("Deployment", SURGE, marks=pytest.mark.extended),
        pytest.param("Deployment", {"policy": "careful"}, marks=pytest.mark.extended),
        pytest.param("StatefulSet", {}, marks=pytest.mark.extended),
    ],
)


async def start(cluster, kind, *, policy="", replicas=1, **spec):
    fleet = Fleet(cluster, kind)
    await fleet.add_boards(3)
    await fleet.create_policy(soakSeconds=5)
    for name in TARGETS:
        await cluster.client.patch(NODES, Key("", name), {"metadata": {"labels": {"pool": "new"}}})
        block(fleet, name)
    pod = template("app", image=OLD, nodeSelector={"kubernetes.io/hostname": "pi000"})
    await cluster.create(
        fleet.resource,
        "app",
        metadata={"annotations": {POLICY_ANNOTATION: policy} if policy else {}},
        spec={"selector": {"matchLabels": {"app": "app"}}, "template": pod, "replicas": replicas, **spec},
    )
    await until(lambda: running(fleet) == [OLD] * replicas)
    await asyncio.sleep(5)
    return fleet


async def move(fleet, pool="new", **container):
    selector = {"kubernetes.io/hostname": None, "pool": pool}
    await fleet.change(
        {"nodeSelector": selector, "containers": [{"name": "main", "image": GOOD, **container}]}
    )
    await asyncio.sleep(5)


def block(fleet, name):
    fleet.boards[name].machine.pull_errors["shop"] = "no such host"
    fleet.boards[name].machine.unreachable.add("shop")


def unblock(fleet, name):
    fleet.boards[name].machine.pull_errors.clear()
    fleet.boards[name].machine.unreachable.clear()


async def cordon(cluster, name):
    await cluster.client.patch(NODES, Key("", name), {"spec": {"unschedulable": True}})


def running(fleet):
    return [image for images in fleet.images().values() for image in images.split("+") if image]


def downloading(cluster):
    pods = filter(only_downloads, cluster.pods())
    return {pod.spec.node_name for pod in pods if not pod.metadata.deletion_timestamp}


async def assert_waits_for(fleet, name, *, replicas=1):
    """Check that the old pods keep running until one more node can download, and are replaced then."""
    await asyncio.sleep(40)
    assert running(fleet) == [OLD] * replicas
    assert name in downloading(fleet.cluster)
    unblock(fleet, name)
    await until(lambda: running(fleet) == [GOOD] * replicas, 200)


@workloads
async def test_another_node_downloads_if_the_first_goes_offline(cluster, kind, spec):
    fleet = await start(cluster, kind, **spec)
    await move(fleet)
    (first,) = downloading(cluster)
    await fleet.disconnect([first])
    await assert_waits_for(fleet, *TARGETS - {first})


@workloads
async def test_download_on_a_cordoned_node_releases_no_pod(cluster, kind, spec):
    fleet = await start(cluster, kind, **spec)
    await move(fleet)
    (first,) = downloading(cluster)
    await cordon(cluster, first)
    unblock(fleet, first)
    await assert_waits_for(fleet, *TARGETS - {first})


async def test_full_quota_does_not_prevent_the_download(cluster):
    fleet = await start(cluster, "Deployment", **RECREATE)
    await cluster.create(RESOURCE_QUOTAS, "one", spec={"hard": {"pods": "1", "count/pods": "1"}})
    await cordon(cluster, "pi002")
    await asyncio.sleep(5)
    await move(fleet)
    await assert_waits_for(fleet, "pi001")


async def test_download_pod_has_the_limits_of_the_app_but_reserves_nothing(cluster):
    fleet = await start(cluster, "Deployment", **RECREATE)
    limits = [{"type": "Container", "max": {"cpu": "64"}, "min": {"cpu": "10m"}}]
    await cluster.create(LIMIT_RANGES, "cpu", spec={"limits": limits})
    await cordon(cluster, "pi002")
    await move(fleet, resources={"limits": {"cpu": "50m"}})
    (download,) = filter(only_downloads, cluster.pods())
    resources = download.spec.containers[0].resources
    assert (resources.limits, resources.requests) == ({"cpu": "50m"}, {"cpu": "0"})
    await assert_waits_for(fleet, "pi001")


async def test_download_pod_cannot_outlive_the_pod_that_a_quota_counts(cluster):
    fleet = await start(cluster, "Deployment", **RECREATE)
    await move(fleet)
    (download,) = filter(only_downloads, cluster.pods())
    await cluster.client.delete(fleet.resource, APP, propagation="Orphan")
    await asyncio.sleep(5)
    metadata = {"ownerReferences": None, "finalizers": ["example.com/keep"]}
    await cluster.client.patch(PODS, key_of(download), {"metadata": metadata})
    await until(lambda: not any(map(only_downloads, cluster.pods())), 10)
    assert running(fleet) == [OLD]


async def test_held_update_is_a_revision_so_that_an_undo_returns_to_the_running_one(cluster):
    fleet = await start(cluster, "Deployment", **RECREATE)
    await move(fleet)
    revisions = {
        each.metadata.annotations["deployment.kubernetes.io/revision"]: each.spec.replicas
        for each in cluster.informers.of(REPLICA_SETS)
    }
    assert (revisions, running(fleet)) == ({"1": 1, "2": 0}, [OLD])


async def test_pod_waits_if_its_own_node_is_cordoned_during_the_download(cluster):
    fleet = await start(cluster, "Deployment", **RECREATE)
    block(fleet, "pi000")
    await move(fleet, pool=None)
    await cordon(cluster, "pi000")
    await cordon(cluster, "pi001")
    unblock(fleet, "pi000")
    await assert_waits_for(fleet, "pi002")


@pytest.mark.parametrize("container", [HOST_PORT, pytest.param({}, marks=pytest.mark.extended)])
async def test_each_replica_waits_for_its_own_next_node(cluster, container):
    fleet = await start(cluster, "Deployment", replicas=2, **RECREATE)
    unblock(fleet, "pi002")
    await move(fleet, **container)
    await assert_waits_for(fleet, "pi001", replicas=2)


async def test_staged_rollout_is_blocked_when_the_last_next_node_is_cordoned(cluster):
    fleet = await start(cluster, "Deployment", policy="careful")
    await move(fleet)
    for name in TARGETS:
        await cordon(cluster, name)
    assert "cannot be scheduled" in (await fleet.reach("Blocked", 30)).message
    await cluster.client.patch(NODES, Key("", "pi001"), {"spec": {"unschedulable": None}})
    await assert_waits_for(fleet, "pi001")


async def test_remaining_pod_still_waits_after_the_deployment_is_scaled_down(cluster):
    fleet = await start(cluster, "Deployment", replicas=2, **RECREATE)
    await cordon(cluster, "pi002")
    await move(fleet)
    await cluster.client.patch(fleet.resource, APP, {"spec": {"replicas": 1}})
    await assert_waits_for(fleet, "pi001")


@pytest.mark.parametrize(("kind", "spec"), [("Deployment", RECREATE), ("StatefulSet", {"policy": "careful"})])
async def test_unreachable_webhook_holds_the_update_but_not_a_scale_down(cluster, kind, spec):
    fleet = await start(cluster, kind, replicas=2, **spec)
    await cordon(cluster, "pi002")
    await move(fleet)
    webhook = {
        "name": "policy.example.com",
        "admissionReviewVersions": ["v1"],
        "sideEffects": "None",
        "clientConfig": {"service": {"namespace": "default", "name": "missing"}},
        "rules": [
            {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["pods"]}
        ],
    }
    await cluster.create(VALIDATING_WEBHOOKS, "down", metadata={"namespace": ""}, webhooks=[webhook])
    await asyncio.sleep(5)
    await cluster.client.patch(fleet.resource, APP, {"spec": {"replicas": 1}})
    await asyncio.sleep(40)
    assert running(fleet) == [OLD]
    await cluster.client.delete(VALIDATING_WEBHOOKS, Key("", "down"))
    await assert_waits_for(fleet, "pi001")


async def test_stateful_set_is_spread_over_its_next_nodes(cluster):
    fleet = await start(cluster, "StatefulSet", replicas=2)
    for name in TARGETS:
        unblock(fleet, name)
    await move(fleet)
    await until(lambda: fleet.images() == {"pi000": "", "pi001": GOOD, "pi002": GOOD}, 60)
