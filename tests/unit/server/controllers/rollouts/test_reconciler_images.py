"""Tests which images the machines of a simulated cluster run and keep during updates."""

import asyncio

import msgspec
import pytest

from edgekube.api.edge.budgets import METERED_HOURS
from edgekube.api.edge.pod_rollouts import labeled_revision
from edgekube.api.edge.pushed_images import pushed_image_name
from edgekube.api.edge.staged_rollouts import POLICY_ANNOTATION, abort_patch
from edgekube.api.kinds.core_v1 import NAMESPACES, PODS, SECRETS
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.resource import Key, key_of
from edgekube.cli.rollout.revisions import restored_template
from edgekube.cli.rollout.workloads import Revision
from edgekube.client.typed import STRATEGIC_MERGE_PATCH
from edgekube.server.images.service import needed_digests
from tests.support.rollouts import APP, GOOD, KINDS, MISTYPED, OLD, Fleet, start_fleet, until
from tests.support.simulated_cluster import template
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]
pytestmark = pytest.mark.looptime
RECREATE = {"strategy": {"type": "Recreate"}}
SURGE = {"strategy": {"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}}}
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
    [
        ("Deployment", RECREATE),
        ("Deployment", STOP_FIRST),
        ("Deployment", SURGE),
        ("DaemonSet", {}),
        ("StatefulSet", {}),
    ],
)
async def test_new_pod_needs_no_registry_after_the_old_one_has_stopped(cluster, kind, spec):
    fleet = await start_dns_server(cluster, kind, spec)
    await fleet.update(image=GOOD, imagePullPolicy="Always")
    await until(lambda: GOOD in fleet.images().values(), 30)
    assert fleet.boards["pi000"].machine.pulls == [OLD, GOOD]
    assert fleet.pulled(GOOD) == {"pi000"}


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
    repository = f"default.{(await cluster.client.get(NAMESPACES, Key('', 'default'))).metadata.uid}"
    assert f"sha256:{1:064}" in needed_digests([pushed])[repository]
    pulls = [name for board in cluster.boards for name in board.machine.pulls]
    assert {name.split("/")[1] for name in pulls if name.startswith("pushed.")} == {repository}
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


async def start_pushed(cluster, kind, *, image, soak=60, **options):
    fleet = Fleet(cluster, kind)
    await fleet.add_boards(1)
    await push(cluster, image, 1)
    await fleet.create_policy(soakSeconds=soak)
    await fleet.deploy(**options)
    return fleet


async def restore(fleet, pod_template):
    patch = {"spec": {"template": {**msgspec.to_builtins(pod_template), "$patch": "replace"}}}
    await fleet.cluster.client.patch(fleet.resource, APP, patch, kind=STRATEGIC_MERGE_PATCH)
    await asyncio.sleep(5)


async def test_undone_push_stays_out_of_later_revisions_until_the_next_push(cluster):
    fleet = await start_pushed(cluster, "DaemonSet", image=OLD, soak=0)
    first = fleet.workload.spec.template
    await push(cluster, OLD, 2)
    await restore(fleet, first)
    await fleet.update(env=[{"name": "COLOR", "value": "blue"}])
    await fleet.reach("Complete")
    assert running_pushes(fleet) == [1]
    assert OLD in fleet.status.config_drift
    await push(cluster, OLD, 3)
    await until(lambda: running_pushes(fleet) == [3] and not fleet.status.config_drift, 60)


async def test_undo_to_a_revision_from_before_the_policy_restores_its_push(cluster):
    fleet = await start_pushed(cluster, "DaemonSet", image=OLD, soak=0, policy="")
    first = Revision(
        1, labeled_revision(cluster.pods("app")[0]), msgspec.to_builtins(fleet.workload.spec.template), ""
    )
    release = {
        "metadata": {"annotations": {POLICY_ANNOTATION: "careful"}},
        "spec": {"template": {"metadata": {"labels": {"version": "2"}}}},
    }
    await cluster.client.patch(fleet.resource, APP, release)
    await asyncio.sleep(5)
    await push(cluster, OLD, 2)
    await fleet.reach("Complete")
    assert running_pushes(fleet) == [2]
    await restore(fleet, restored_template(first, fleet.rollout))
    await fleet.reach("Complete")
    assert running_pushes(fleet) == [1]


@pytest.mark.parametrize("use", ["init container", "volume"])
async def test_push_of_an_init_container_or_a_volume_is_rolled_out_and_back(cluster, use):
    pod = template("app", image=OLD)
    if use == "volume":
        pod["spec"]["volumes"] = [{"name": "data", "image": {"reference": GOOD}}]
        pod["spec"]["containers"][0]["volumeMounts"] = [{"name": "data", "mountPath": "/data"}]
    else:
        pod["spec"]["initContainers"] = [{"name": "init", "image": GOOD, "command": ["true"]}]
    fleet = await start_pushed(cluster, "StatefulSet", image=GOOD, template=pod)
    machine = fleet.boards["pi000"].machine

    def used_push():
        specs = [each.spec for each in machine.containers.values()]
        if use == "volume":
            image = next(str(each.source) for each in specs[-1].mounts if str(each.target) == "/data")
        else:
            image = [each.image_id for each in specs if "_init_" in each.name][-1]
        return int(machine.image(image).info.names[0].rpartition("-")[2])

    await push(cluster, GOOD, 2)
    await until(lambda: fleet.node("pi000").reason == "Soaking", 40)
    assert used_push() == 2
    await fleet.control(abort_patch(fleet.rollout))
    await asyncio.sleep(20)
    assert used_push() == 1
    await cluster.client.delete(PODS, key_of(cluster.pods("app")[0]))
    await asyncio.sleep(10)
    assert used_push() == 1


@pytest.mark.parametrize(
    ("kind", "spec"),
    [
        ("Deployment", RECREATE),
        *(pytest.param(kind, {}, marks=pytest.mark.extended) for kind in ("DaemonSet", "StatefulSet")),
    ],
)
async def test_pod_without_a_policy_runs_until_its_replacement_can_start(cluster, kind, spec):
    fleet = Fleet(cluster, kind)
    await fleet.add_boards(1)
    await fleet.deploy(policy="", **spec)
    before = fleet.containers()
    variable = {"name": "PASSWORD", "valueFrom": {"secretKeyRef": {"name": "login", "key": "password"}}}
    for mistake in (
        lambda: fleet.change({"schedulerName": "typo"}),
        lambda: fleet.change({"schedulerName": None, "priorityClassName": "typo"}),
        lambda: fleet.change(
            {"priorityClassName": None, "containers": [{"name": "main", "image": GOOD, "env": [variable]}]}
        ),
        lambda: cluster.create(SECRETS, "login", stringData={"typo": "secret"}),
    ):
        await mistake()
        await asyncio.sleep(8)
        assert fleet.containers() == before
    await cluster.client.patch(SECRETS, Key("default", "login"), {"stringData": {"password": "secret"}})
    await fleet.settle({GOOD: 1}, 20)


async def test_deleted_push_is_not_replaced_by_an_image_from_a_registry(cluster):
    fleet = await start_pushed(cluster, "StatefulSet", image=OLD)
    await cluster.client.delete(PUSHED_IMAGES, Key("default", pushed_image_name(OLD)))
    await asyncio.sleep(10)
    assert len(fleet.status.revisions) == 1
    assert "is deleted" in fleet.status.config_drift
    await cluster.client.delete(PODS, key_of(cluster.pods("app")[0]))
    await asyncio.sleep(10)
    assert running_pushes(fleet) == [1]


@pytest.mark.parametrize("kind", ["DaemonSet", "StatefulSet"])
async def test_pod_that_is_deleted_before_its_download_ends_keeps_its_version(cluster, kind):
    fleet = await start_fleet(cluster, kind, boards=1, policy={"soakSeconds": 0})
    cut_internet(fleet.boards["pi000"])
    await fleet.update(image=GOOD)
    await fleet.reach("Blocked", 60)
    await cluster.client.delete(PODS, key_of(cluster.pods("app")[0]))
    await asyncio.sleep(10)
    assert fleet.images() == {"pi000": OLD}
    await push(cluster, GOOD, 1)
    await fleet.reach("Complete", 60)


@pytest.mark.parametrize("spec", [RECREATE, {}])
async def test_pull_policy_always_applies_again_after_the_first_start_of_an_update(cluster, spec):
    fleet = Fleet(cluster, "Deployment")
    await fleet.add_boards(1)
    await fleet.deploy(policy="", template=template("app", image=OLD), **spec)
    await fleet.update(image=GOOD, imagePullPolicy="Always")
    await asyncio.sleep(5)
    board = fleet.boards["pi000"]
    board.machine.pulls.clear()
    (container_id,) = board.running("app")
    board.machine.end(container_id, 1)
    await asyncio.sleep(5)
    assert board.machine.pulls == [GOOD]
    await cluster.client.delete(PODS, key_of(cluster.pods("app")[0]))
    await asyncio.sleep(5)
    assert board.machine.pulls == [GOOD, GOOD]


async def test_recreate_does_not_wait_for_a_pod_that_was_replaced_on_another_node(cluster):
    fleet = Fleet(cluster, "Deployment")
    await fleet.add_boards(1)
    await fleet.deploy(policy="", template=template("app", image=OLD), **RECREATE)
    fleet.boards["pi001"] = await cluster.add_board("pi001")
    await fleet.disconnect(["pi000"])
    await until(lambda: fleet.images()["pi001"] == OLD, 400)
    await fleet.update(image=GOOD)
    await until(lambda: fleet.images()["pi001"] == GOOD, 30)


async def test_undo_to_a_revision_without_a_stamp_does_not_pull_its_tag_again(cluster):
    fleet = await start_fleet(cluster, "Deployment", boards=1, policy={"soakSeconds": 0})
    first = Revision(1, fleet.status.revision, msgspec.to_builtins(fleet.workload.spec.template), "")
    await fleet.update(image=GOOD)
    await fleet.reach("Complete")
    await restore(fleet, restored_template(first, fleet.rollout))
    await fleet.settle({OLD: 1}, 60)
    assert fleet.boards["pi000"].machine.pulls == [OLD, GOOD]
