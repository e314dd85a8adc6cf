"""Test what happens to pods and to the Node object while a node is offline."""

import asyncio

import msgspec
import pytest

from edgekube.api.edge.offline_pods import HOSTNAME, offline_reason, pinned_node
from edgekube.api.edge.offline_policy import WHEN_OFFLINE
from edgekube.api.errors import Invalid
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from tests.support.simulated_cluster import now, template, until
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]

pytestmark = pytest.mark.looptime


async def test_offline_node_keeps_its_pods_while_temporary_replacement_runs_elsewhere(cluster):
    barn = await cluster.add_board("barn")
    await cluster.deploy("web")
    await cluster.deploy("db", apps.STATEFUL_SETS)
    await cluster.deploy("pinned", nodeSelector={"kubernetes.io/hostname": "barn"})
    await cluster.deploy("bound", nodeName="barn")
    house = await cluster.add_board("house")
    before = barn.running()
    barn.cut_off()
    await until(lambda: cluster.ready() == ["house"], seconds=90)
    assert (len(cluster.pods()), len(house.running("web"))) == (5, 1)
    barn.reconnect()
    await until(lambda: len(cluster.pods()) == 4 and not any(map(offline_reason, cluster.pods())), seconds=90)
    assert (cluster.ready(), barn.running(), house.running()) == (["barn"] * 4, before, set())


async def test_offline_node_stops_a_pod_that_uses_fencing_before_another_node_starts_its_replacement(cluster):
    barn = await cluster.add_board("barn")
    await cluster.deploy("db", apps.STATEFUL_SETS, cut_off="stop")
    house = await cluster.add_board("house")
    before = barn.running()
    await barn.stop()
    barn.start()
    await asyncio.sleep(30)
    assert barn.running() == before, "lease renewals must keep the pod running across an agent restart"
    barn.cut_off()
    await until(lambda: not barn.running(), seconds=19)
    assert not house.running()
    await barn.reboot()
    await until(house.running, seconds=90)
    assert {each.id for each in barn.containers()} == before, "the pod must not start without a lease"
    barn.reconnect()
    await until(lambda: barn.running() or not barn.containers())
    assert not barn.running()


async def test_fenced_pod_resumes_when_node_reconnects_in_time(cluster):
    barn = await cluster.add_board("barn")
    await cluster.deploy("db", apps.STATEFUL_SETS, cut_off="stop")
    uid = cluster.pods()[0].metadata.uid
    barn.cut_off()
    await until(lambda: not barn.running())
    barn.reconnect()
    await until(barn.running, seconds=5)
    assert cluster.pods()[0].metadata.uid == uid


async def test_pod_on_an_offline_node_is_not_replaced_if_the_agent_does_not_support_fencing(cluster):
    barn = await cluster.add_board("barn")
    barn.labels.clear()
    await cluster.deploy("db", apps.STATEFUL_SETS, cut_off="stop")
    await cluster.add_board("house")
    await asyncio.sleep(25)
    barn.cut_off()
    await until(lambda: offline_reason(cluster.pods()[0]) == "Pinned", seconds=90)


async def test_pod_annotation_for_offline_node_behavior_must_be_valid_and_is_immutable(cluster):
    await cluster.add_board("barn")
    with pytest.raises(Invalid, match='must be "run" or "stop"'):
        await cluster.deploy("typo", cut_off="Stop")
    await cluster.create(core.PODS, "p", **template("p", cut_off="stop"))
    change = {"metadata": {"annotations": {WHEN_OFFLINE: "run"}}}
    with pytest.raises(Invalid, match="may not change"):
        await cluster.client.patch(core.PODS, Key("default", "p"), change)
    change = {"spec": {"tolerations": template("p", seconds=1)["spec"]["tolerations"]}}
    with pytest.raises(Invalid, match="may not change"):
        await cluster.client.patch(core.PODS, Key("default", "p"), change)


async def test_node_with_flapping_connection_becomes_ready_once_stable(cluster):
    barn = await cluster.add_board("barn")
    reasons = []
    for _ in range(7):
        for change in (barn.cut_off, barn.reconnect):
            change()
            await asyncio.sleep(3)
            reasons.append(barn.condition()[1])
    assert (
        reasons
        == ["NodeStatusUnknown", "KubeletReady"] * 3 + ["NodeStatusUnknown"] + ["ConnectionFlapping"] * 7
    )
    started_at = now()
    await until(lambda: barn.condition()[0] == "True", seconds=65)
    assert now() - started_at > 50


async def test_node_condition_distinguishes_shutdown_from_lost_connection(cluster):
    barn = await cluster.add_board("barn")
    await barn.kubelet.suspend(grace=5)
    await until(lambda: barn.condition()[0] == "False")
    await barn.stop()
    await until(lambda: barn.condition()[0] == "Unknown")
    assert barn.condition()[1:] == ("KubeletStopped", "the node was shut down")


async def test_pods_start_in_priority_order_after_boot(cluster):
    barn = await cluster.add_board("barn")
    await cluster.deploy("app")
    probe = {"exec": {"command": ["true"]}, "initialDelaySeconds": 8}
    slow = [{"name": "main", "image": "fake/sleep", "readinessProbe": probe}]
    await cluster.deploy("db", priorityClassName="system-cluster-critical", containers=slow)
    barn.cut_off()
    services = barn.services_ready = asyncio.Event()
    await barn.reboot()
    await asyncio.sleep(5)
    assert not barn.running()
    services.set()
    await until(lambda: barn.running("app"))
    first, second = (max(each.started_at for each in barn.containers(name)) for name in ("db", "app"))
    assert 8 <= second - first < 25


async def test_background_work_after_a_boot_waits_for_ready_pods_but_not_forever(cluster):
    barn = await cluster.add_board("barn")
    probe = {"exec": {"command": ["true"]}, "initialDelaySeconds": 20}
    await cluster.deploy("db", containers=[{"name": "main", "image": "fake/sleep", "readinessProbe": probe}])
    barn.cut_off()
    await barn.reboot()
    async with asyncio.timeout(60):
        await barn.kubelet.wait_for_apps()
    assert barn.clock() - max(each.started_at for each in barn.containers("db")) >= 20
    assert barn.running("db")

    barn.machine.images.clear()
    barn.machine.pull_errors["fake/sleep"] = "unreachable"
    await barn.reboot()
    booted_at = barn.clock()
    await barn.kubelet.wait_for_apps()
    assert barn.clock() - booted_at == pytest.approx(300, abs=1)


@pytest.mark.parametrize(
    ("operator", "terms", "pinned"),
    [("In", [["a"]], "a"), ("In", [["a", "b"]], ""), ("In", [["a"], ["b"]], ""), ("NotIn", [["a"]], "")],
)
async def test_pod_is_pinned_to_a_node_only_if_its_required_node_affinity_names_exactly_that_node(
    operator, terms, pinned
):
    terms = [
        {"matchExpressions": [{"key": HOSTNAME, "operator": operator, "values": each}]} for each in terms
    ]
    required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}
    assert pinned_node(msgspec.convert({"affinity": {"nodeAffinity": required}}, core_v1.PodSpec)) == pinned
