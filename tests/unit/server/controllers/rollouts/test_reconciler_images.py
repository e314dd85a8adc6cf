"""Tests which images the machines of a simulated cluster run and keep during updates."""

import asyncio

import pytest

from edgekube.api.edge.budgets import METERED_HOURS
from edgekube.api.edge.pushed_images import pushed_image_name
from edgekube.api.edge.staged_rollouts import abort_patch
from edgekube.api.kinds.core_v1 import PODS
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.resource import Key, key_of
from edgekube.server.images.service import needed_digests
from tests.support.rollouts import GOOD, KINDS, MISTYPED, OLD, Fleet, start_fleet, until
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]
pytestmark = pytest.mark.looptime
RECREATE = {"strategy": {"type": "Recreate"}}
STOP_FIRST = {"strategy": {"rollingUpdate": {"maxSurge": 0, "maxUnavailable": 1}}}


def cut_internet(board):
    for host in ("shop", "docker.io"):
        board.machine.pull_errors[host] = "no such host"
        board.machine.unreachable.add(host)


async def push(cluster, image, number):
    """Record a push as `edgekube image push` does."""
    key = Key("default", pushed_image_name(image))
    spec = {"image": image, "digest": f"sha256:{number:064}"}
    if old := cluster.informers.of(PUSHED_IMAGES).get(key):
        spec["previousDigests"] = [old.spec.digest, *old.spec.previous_digests][:2]
        await cluster.client.patch(PUSHED_IMAGES, key, {"spec": spec})
    else:
        await cluster.create(PUSHED_IMAGES, key.name, spec=spec)
    await asyncio.sleep(5)


async def start_dns_server(cluster, kind, spec, *, policy=""):
    """Return a fleet whose only pod runs on pi000. The registry is unreachable once that pod has stopped."""
    fleet = Fleet(cluster, kind)
    await fleet.add_boards(1)
    await fleet.create_policy()
    await fleet.deploy(policy=policy, **spec)
    if kind != "DaemonSet":
        fleet.boards["pi001"] = await cluster.add_board("pi001")
    (container,) = fleet.boards["pi000"].machine.containers.values()
    container.process.ended.add_done_callback(lambda _: [cut_internet(each) for each in cluster.boards])
    return fleet


@pytest.mark.parametrize(
    ("kind", "spec"),
    [("Deployment", RECREATE), ("Deployment", STOP_FIRST), ("DaemonSet", {}), ("StatefulSet", {})],
)
async def test_new_pod_needs_no_registry_after_the_old_one_has_stopped(cluster, kind, spec):
    fleet = await start_dns_server(cluster, kind, spec)
    await fleet.update(image=GOOD, imagePullPolicy="Always")
    await until(lambda: GOOD in fleet.images().values(), 30)
    assert fleet.boards["pi000"].machine.pulls == [OLD, GOOD]


@pytest.mark.parametrize("policy", ["", "careful"])
async def test_another_node_downloads_first_if_the_new_pod_cannot_stay_on_its_node(cluster, policy):
    fleet = await start_dns_server(cluster, "Deployment", RECREATE, policy=policy)
    container = {"name": "main", "image": GOOD, "imagePullPolicy": "Always"}
    spec = {"nodeSelector": {"kubernetes.io/hostname": "pi001"}, "containers": [container]}
    await cluster.client.patch(fleet.resource, key_of(fleet.workload), {"spec": {"template": {"spec": spec}}})
    await until(lambda: fleet.images() == {"pi000": "", "pi001": GOOD} and len(cluster.pods()) == 1, 60)
    assert len(fleet.boards["pi001"].starts) == 1


async def test_mistyped_pushed_tag_blocks_the_rollout_until_it_is_pushed(cluster):
    fleet = await start_fleet(cluster, "DaemonSet", boards=1, policy={"soakSeconds": 5})
    await push(cluster, GOOD, 1)
    cut_internet(fleet.boards["pi000"])
    del fleet.boards["pi000"].machine.pull_errors[MISTYPED]
    await fleet.update(image=MISTYPED)
    status = await fleet.reach("Blocked", 60)
    assert f"was not pushed to this namespace, which has only {GOOD}" in status.message
    await push(cluster, MISTYPED, 2)
    await fleet.reach("Complete", 60)


async def test_rollback_does_not_wait_for_the_end_of_the_metered_hours(cluster):
    fleet = await start_fleet(cluster, "DaemonSet", boards=1)
    board = fleet.boards["pi000"]
    lost = board.machine.image(OLD).info
    await fleet.update(image=GOOD)
    await until(lambda: fleet.node("pi000").reason == "Soaking")
    await board.annotate({METERED_HOURS: "00:00-12:00"})
    await asyncio.sleep(20)
    del board.machine.images[lost.id]
    board.machine.download_bytes |= dict.fromkeys((OLD, *lost.digests), 10**8)
    await fleet.control(abort_patch(fleet.rollout))
    await fleet.settle({OLD: 1}, 60)


def running_pushes(fleet):
    """Return the number of the push that each running container has."""
    return [
        int(board.machine.image(info.image_id).info.names[0].rpartition("-")[2])
        for board in fleet.boards.values()
        for info in board.containers("app")
        if info.id in board.running("app")
    ]


@pytest.mark.parametrize("kind", KINDS)
async def test_push_of_the_same_tag_goes_through_the_waves_and_stays_rolled_back(cluster, kind):
    fleet = Fleet(cluster, kind)
    await fleet.add_boards(2)
    await push(cluster, OLD, 1)
    await fleet.create_policy()
    await fleet.deploy()
    await push(cluster, OLD, 2)
    await until(lambda: any(node.reason == "Soaking" for node in fleet.status.nodes), 40)
    assert running_pushes(fleet) == [2, 1]
    await fleet.control(abort_patch(fleet.rollout))
    await fleet.boards["pi001"].reboot()
    await asyncio.sleep(30)
    assert running_pushes(fleet) == [1, 1]
    for pod in cluster.pods("app"):
        await cluster.client.delete(PODS, key_of(pod))
    await asyncio.sleep(10)
    assert running_pushes(fleet) == [1, 1]
    assert len(fleet.boards["pi001"].machine.pulls) == 1

    await push(cluster, OLD, 3)
    await push(cluster, OLD, 4)
    (pushed,) = cluster.informers.of(PUSHED_IMAGES)
    assert f"sha256:{1:064}" in needed_digests([pushed])["default"]
    await until(lambda: running_pushes(fleet) == [4, 4], 200)


async def test_rollback_needs_no_registry_after_the_disk_was_full(cluster):
    fleet = await start_fleet(cluster, "DaemonSet", boards=1, policy={"soakSeconds": 900})
    board = fleet.boards["pi000"]
    board.hardware.set_stats(disk_capacity=100 << 30, disk_available=14 << 30)
    await fleet.update(image=GOOD)
    await asyncio.sleep(620)
    assert await cluster.events("FreeDiskSpaceFailed")
    cut_internet(board)
    await fleet.control(abort_patch(fleet.rollout))
    await fleet.settle({OLD: 1}, 60)
