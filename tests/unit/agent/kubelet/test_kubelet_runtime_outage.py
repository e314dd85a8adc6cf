"""Test that the kubelet reports a runtime outage and waits for it to end without disturbing pods."""

import asyncio

import pytest

from edgekube.agent.app.health import publish
from edgekube.host.runtime.base import ContainerPhase, ContainerRuntimeError
from edgekube.lib.problems import Problem, Problems
from edgekube.testing.runtime.runtime import FakeRuntime
from tests.support.kubelet.kubelet_harness import make_pod
from tests.support.tasks import running

pytestmark = pytest.mark.looptime


def ready_condition(harness):
    return next(c for c in harness.reporter.nodes[-1].status.conditions if c.type == "Ready")


async def run_pod(harness, pod):
    harness.put(pod)
    uid = pod.metadata.uid
    await harness.until(
        lambda: uid in harness.reporter.statuses and harness.reporter.last(uid).phase == "Running"
    )


async def test_runtime_outage_makes_node_not_ready_and_leaves_pods_running(harness):
    harness.start()
    await run_pod(harness, make_pod())
    before = harness.containers()
    status_count = len(harness.reporter.statuses["uid-web"])
    harness.machine.down = True
    await harness.until(lambda: ready_condition(harness).status == "False", 80)
    assert (ready_condition(harness).reason, ready_condition(harness).message) == (
        "KubeletNotReady",
        "container runtime is down",
    )
    late = make_pod(name="late", uid="uid-late")
    harness.put(late)
    await asyncio.sleep(600)
    assert harness.reporter.last("uid-late").phase == "Pending"
    harness.machine.down = False
    await harness.until(lambda: ready_condition(harness).status == "True", 60)
    await harness.until(lambda: harness.reporter.last("uid-late").phase == "Running", 90)
    assert before[0] in harness.containers()
    assert len(harness.reporter.statuses["uid-web"]) == status_count
    assert all(i.phase is ContainerPhase.RUNNING for i in harness.containers())


async def test_node_stays_ready_during_short_runtime_outage(harness):
    harness.start()
    await run_pod(harness, make_pod())
    await asyncio.sleep(60)
    reports = len(harness.reporter.nodes)
    for _ in range(10):
        harness.machine.down = True
        await asyncio.sleep(25)
        harness.machine.down = False
        await asyncio.sleep(25)
    assert all(
        c.status == "True"
        for node in harness.reporter.nodes[reports:]
        for c in node.status.conditions
        if c.type == "Ready"
    )


async def test_container_exit_during_runtime_outage_is_detected_afterward(harness):
    harness.start()
    await run_pod(harness, make_pod())
    [info] = harness.containers()
    harness.machine.down = True
    await asyncio.sleep(5)
    harness.machine.end(info.id, 3)
    await asyncio.sleep(60)
    assert harness.reporter.last().container_statuses[0].restart_count == 0
    harness.machine.down = False
    await harness.until(lambda: harness.reporter.last().container_statuses[0].restart_count == 1, 120)
    assert harness.reporter.last().container_statuses[0].last_state.terminated.exit_code == 3


def true_conditions(harness):
    return {each.type for each in harness.reporter.nodes[-1].status.conditions if each.status == "True"}


async def test_node_is_not_ready_while_the_runtime_responds_but_cannot_list_containers(harness, monkeypatch):
    async def fail(_self):
        raise ContainerRuntimeError("the database is locked")

    harness.start()
    await asyncio.sleep(60)
    assert "Ready" in true_conditions(harness)
    with monkeypatch.context() as patch:
        patch.setattr(type(FakeRuntime(harness.machine).containers), "list", fail)
        await harness.until(lambda: "Ready" not in true_conditions(harness), seconds=600)
    await harness.until(lambda: "Ready" in true_conditions(harness), seconds=60)


async def test_problem_of_the_agent_is_a_condition_while_it_lasts_and_a_repair_is_an_event(harness):
    problems = Problems()
    problems.repaired("Rebuilt", "The store was rebuilt.")
    harness.start()
    async with running(publish(problems, harness.kubelet, data_dir=harness.folder)):
        await asyncio.sleep(10)
        problems.report(Problem(reason="Lost", message="A file is lost."))
        await harness.until(lambda: "agent.edgekube.io/Lost" in true_conditions(harness), seconds=1)
        problems.clear("Lost")
        await harness.until(lambda: "agent.edgekube.io/Lost" not in true_conditions(harness), seconds=1)
    assert [each.type for each in harness.reporter.events if each.reason == "Rebuilt"] == ["Warning"]
