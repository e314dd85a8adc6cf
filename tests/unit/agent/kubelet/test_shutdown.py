"""Test graceful node shutdown: termination order, reported statuses and agent restarts."""

import asyncio

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.agent.kubelet.common.pod_priority import is_critical
from edgekube.agent.kubelet.common.pod_spec import grace_of
from edgekube.agent.kubelet.shutdown import (
    shutdown_groups,
    termination_reason,
    wait_for_workers,
)
from edgekube.host.runtime.base import ContainerPhase
from tests.support.kubelet.kubelet_harness import make_pod
from tests.support.kubelet.shutdown import running
from tests.support.kubelet.static_pods import runs, write

SYSTEM = {"priority": 2_000_000_000}


class FakeWorker:
    def __init__(self, pod, active=True):
        self.pod = pod
        self.active = active


def test_shutdown_stops_regular_pods_before_critical_pods():
    plain = FakeWorker(make_pod())
    system = FakeWorker(make_pod(SYSTEM))
    finished = FakeWorker(make_pod(), active=False)
    first, second = shutdown_groups([system, finished, plain], grace=30, critical=10)
    assert (first.pods, first.seconds) == ((plain,), 20)
    assert (second.pods, second.seconds) == ((system,), 10)
    assert shutdown_groups([finished], grace=30, critical=10) == ()


@given(
    st.lists(st.tuples(st.booleans(), st.integers(0, 100)), max_size=6),
    st.integers(1, 60),
    st.integers(0, 60),
)
def test_node_shutdown_grace_periods_of_regular_and_critical_pods_never_exceed_the_total(
    pod_specs, grace, critical
):
    critical = min(critical, grace)
    pods = [
        FakeWorker(make_pod({"priority": 2_000_000_000 if c else 0, "terminationGracePeriodSeconds": g}))
        for c, g in pod_specs
    ]
    found = shutdown_groups(pods, grace=grace, critical=critical)
    assert sum(group.seconds for group in found) <= grace
    assert sorted(id(p) for group in found for p in group.pods) == sorted(map(id, pods))
    for group in found:
        assert len({is_critical(p.pod) for p in group.pods}) == 1
        assert all(
            termination_reason(p.pod, group.seconds).grace <= min(grace_of(p.pod), max(group.seconds, 0))
            for p in group.pods
        )


def ready_condition(harness):
    return next(c for c in harness.reporter.nodes[-1].status.conditions if c.type == "Ready")


@pytest.mark.looptime
async def test_node_shutdown_terminates_pods_in_order_and_reports_reason(harness):
    harness.start()
    stubborn = make_pod({"containers": [{"name": "main", "image": "fake/stubborn"}]})
    system = make_pod(SYSTEM, name="system", uid="uid-system")
    for pod in (stubborn, system):
        await running(harness, pod)
    started_at = harness.now()
    shutdown_task = asyncio.create_task(harness.kubelet.shut_down(grace=30, critical=10))
    await harness.until(lambda: ready_condition(harness).status == "False")
    assert (ready_condition(harness).reason, ready_condition(harness).message) == (
        "KubeletNotReady",
        "node is shutting down",
    )
    late = make_pod(name="late", uid="uid-late")
    harness.put(late)
    await harness.until(
        lambda: (
            "uid-late" in harness.reporter.statuses and harness.reporter.last("uid-late").phase == "Failed"
        )
    )
    assert harness.reporter.last("uid-late").reason == "NodeShutdown"
    assert harness.reporter.last("uid-system").phase == "Running"
    await shutdown_task
    assert 19 <= harness.now() - started_at <= 34
    for uid in ("uid-web", "uid-system"):
        status = harness.reporter.last(uid)
        assert (status.phase, status.reason) == ("Failed", "Terminated")
        assert status.message == "Pod was terminated in response to imminent node shutdown."
        assert any(c.type == "DisruptionTarget" and c.status == "True" for c in status.conditions)
    assert all(i.phase is ContainerPhase.EXITED for i in harness.containers())


@pytest.mark.looptime
async def test_agent_restart_does_not_stop_containers(harness):
    harness.start()
    await running(harness, make_pod())
    before = harness.containers()
    await harness.stop()
    assert harness.containers() == before
    harness.start()
    await asyncio.sleep(60)
    assert harness.containers() == before


@pytest.mark.looptime
async def test_static_pods_restart_after_shutdown_and_reboot(harness):
    write(harness, "web.yaml")
    harness.start()
    await runs(harness)
    await harness.kubelet.shut_down(grace=30, critical=10)
    assert [i.phase for i in harness.containers()] == [ContainerPhase.EXITED]
    await harness.stop()
    harness.board.set_facts(boot_id="boot-2")
    harness.start()
    await runs(harness)
    assert msgspec.json.encode(harness.reporter.statuses) == b"{}"


@pytest.mark.looptime
async def test_node_reboot_stops_pods_in_priority_order_and_restarts_them_afterward(harness):
    harness.start()
    await running(harness, make_pod({"containers": [{"name": "main", "image": "fake/stubborn"}]}))
    await running(harness, make_pod(SYSTEM, name="system", uid="uid-system"))
    await running(harness, make_pod({"restartPolicy": "OnFailure"}, name="job", uid="uid-job"))

    def alive():
        return [info for info in harness.containers() if info.phase is ContainerPhase.RUNNING]

    started_at = harness.now()
    shutdown_task = asyncio.create_task(harness.kubelet.suspend(grace=30))
    await asyncio.sleep(15)
    assert len(alive()) == 2
    assert ready_condition(harness).message.startswith("node is shutting down")
    harness.put(make_pod(name="late", uid="uid-late"))
    await shutdown_task
    assert 19 <= harness.now() - started_at <= 25
    await asyncio.sleep(60)
    assert not alive()
    assert [harness.reporter.last(f"uid-{name}").phase for name in ("web", "system", "job")] == [
        "Running",
        "Running",
        "Failed",
    ]
    await harness.stop()
    harness.board.set_facts(boot_id="boot-2")
    harness.start()
    await harness.until(lambda: len(alive()) == 3)
    assert harness.reporter.last("uid-job").phase == "Failed"


@pytest.mark.looptime
@pytest.mark.parametrize(("how", "more"), [("suspend", {}), ("shut_down", {"critical": 10})])
async def test_shutdown_during_agent_startup_stops_pods_in_order(harness, how, more):
    harness.start()
    await running(harness, make_pod({"containers": [{"name": "main", "image": "fake/stubborn"}]}))
    await running(harness, make_pod(SYSTEM, name="system", uid="uid-system"))
    await harness.stop()
    harness.start()
    await getattr(harness.kubelet, how)(grace=30, **more)
    plain, system = harness.containers()
    assert (plain.phase, system.phase) == (ContainerPhase.EXITED, ContainerPhase.EXITED)
    assert plain.finished_at <= system.finished_at


@pytest.mark.looptime
async def test_shutdown_wait_for_pod_workers_times_out():
    assert await wait_for_workers(asyncio.Event(), grace=30) == pytest.approx(15)
