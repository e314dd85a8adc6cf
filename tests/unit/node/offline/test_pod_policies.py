"""What becomes of pods, and of the Node, while a board is away."""

import asyncio

import msgspec
import pytest

from edgekube.api.edge.offline_pods import HOSTNAME, cut_off_reason, pinned_node
from edgekube.api.edge.offline_policy import WHEN_CUT_OFF
from edgekube.api.errors import Invalid
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from tests.support.simulated_cluster import now, template, until
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]

pytestmark = pytest.mark.looptime


async def test_a_copy_runs_meanwhile_and_the_boards_own_pods_stay(cluster):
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
    await until(lambda: len(cluster.pods()) == 4 and not any(map(cut_off_reason, cluster.pods())), seconds=90)
    assert (cluster.ready(), barn.running(), house.running()) == (["barn"] * 4, before, set())


async def test_a_pod_that_stops_has_ended_before_its_successor_starts(cluster):
    barn = await cluster.add_board("barn")
    await cluster.deploy("db", apps.STATEFUL_SETS, cut_off="stop")
    house = await cluster.add_board("house")
    before = barn.running()
    await barn.stop()
    barn.start()
    await asyncio.sleep(30)
    assert barn.running() == before, "renewals keep it, also over a restart of the agent"
    barn.cut_off()
    await until(lambda: not barn.running(), seconds=19)
    assert not house.running()
    await barn.reboot()
    await until(house.running, seconds=90)
    assert {each.id for each in barn.containers()} == before, "no start without a lease"
    barn.reconnect()
    await until(lambda: barn.running() or not barn.containers())
    assert not barn.running()


async def test_a_pod_that_stopped_goes_on_if_the_board_is_back_in_time(cluster):
    barn = await cluster.add_board("barn")
    await cluster.deploy("db", apps.STATEFUL_SETS, cut_off="stop")
    uid = cluster.pods()[0].metadata.uid
    barn.cut_off()
    await until(lambda: not barn.running())
    barn.reconnect()
    await until(barn.running, seconds=5)
    assert cluster.pods()[0].metadata.uid == uid


async def test_no_pod_of_an_agent_that_cannot_fence_is_replaced(cluster):
    barn = await cluster.add_board("barn")
    barn.labels.clear()
    await cluster.deploy("db", apps.STATEFUL_SETS, cut_off="stop")
    await cluster.add_board("house")
    await asyncio.sleep(25)
    barn.cut_off()
    await until(lambda: cut_off_reason(cluster.pods()[0]) == "Pinned", seconds=90)


async def test_what_a_board_away_would_not_learn_is_refused(cluster):
    await cluster.add_board("barn")
    with pytest.raises(Invalid, match='must be "run" or "stop"'):
        await cluster.deploy("typo", cut_off="Stop")
    await cluster.create(core.PODS, "p", **template("p", cut_off="stop"))
    change = {"metadata": {"annotations": {WHEN_CUT_OFF: "run"}}}
    with pytest.raises(Invalid, match="may not change"):
        await cluster.client.patch(core.PODS, Key("default", "p"), change)
    change = {"spec": {"tolerations": template("p", seconds=1)["spec"]["tolerations"]}}
    with pytest.raises(Invalid, match="may not change"):
        await cluster.client.patch(core.PODS, Key("default", "p"), change)


async def test_a_flapping_link_is_ready_once_it_holds(cluster):
    barn = await cluster.add_board("barn")
    seen = []
    for _ in range(7):
        for change in (barn.cut_off, barn.reconnect):
            change()
            await asyncio.sleep(3)
            seen.append(barn.condition()[1])
    assert seen == ["NodeStatusUnknown", "KubeletReady"] * 3 + ["NodeStatusUnknown"] + ["LinkFlapping"] * 7
    begun = now()
    await until(lambda: barn.condition()[0] == "True", seconds=65)
    assert now() - begun > 50


async def test_a_shutdown_is_told_from_a_loss_for_as_long_as_it_lasts(cluster):
    barn = await cluster.add_board("barn")
    await barn.kubelet.suspend(grace=5)
    await until(lambda: barn.condition()[0] == "False")
    await barn.stop()
    await until(lambda: barn.condition()[0] == "Unknown")
    assert barn.condition()[1:] == ("KubeletStopped", "the node was shut down")


async def test_after_a_boot_pods_start_by_priority(cluster):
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


@pytest.mark.parametrize(
    ("operator", "terms", "pinned"),
    [("In", [["a"]], "a"), ("In", [["a", "b"]], ""), ("In", [["a"], ["b"]], ""), ("NotIn", [["a"]], "")],
)
async def test_an_affinity_to_one_node_pins_as_a_selector_does(operator, terms, pinned):
    terms = [
        {"matchExpressions": [{"key": HOSTNAME, "operator": operator, "values": each}]} for each in terms
    ]
    required = {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}
    assert pinned_node(msgspec.convert({"affinity": {"nodeAffinity": required}}, core_v1.PodSpec)) == pinned
