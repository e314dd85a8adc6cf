"""Test that a full node preempts as few and as cheap pods as possible to admit a critical pod."""

from dataclasses import replace

import pytest

from edgekube.agent.kubelet.admission.checks import NodeSnapshot, Requests, check_admission
from edgekube.agent.kubelet.admission.preemption import select_victims
from edgekube.agent.kubelet.pod.state import TerminationReason
from tests.support.kubelet.kubelet_harness import make_pod

ALLOCATABLE = {"cpu": "4", "memory": "1Gi", "pods": "10"}


def pod(name, *, limits=False, priority=None, **requests):
    resources = {"requests": requests} | ({"limits": requests} if limits else {})
    spec = {"containers": [{"name": "main", "resources": resources}], "priority": priority}
    return make_pod(spec, name=name, uid=f"uid-{name}")


def node_snapshot(*pods):
    return NodeSnapshot(
        name="pi", labels={}, taints=(), pods=pods, requests=Requests(), allocatable=ALLOCATABLE
    )


BEST_EFFORT = pod("best")
SMALL = pod("small", cpu="500m", memory="1Mi")
LARGE = pod("large", cpu="1500m", memory="1Mi")
GUARANTEED = pod("sure", limits=True, cpu="2", memory="1Mi")
SYSTEM = pod("system", priority=2_000_000_000, cpu="1")


@pytest.mark.parametrize(
    ("cpu", "gone"),
    [
        ("400m", ["small"]),
        ("500m", ["small"]),
        ("1", ["large"]),
        ("2", ["large", "small"]),
        ("3", ["sure", "large"]),
    ],
)
def test_node_preempts_few_pods_for_a_critical_pod_and_chooses_guaranteed_pods_last(cpu, gone):
    critical = pod("critical", priority=2_000_001_000, cpu=cpu)
    snapshot = node_snapshot(BEST_EFFORT, SMALL, LARGE, GUARANTEED)
    found = select_victims(critical, snapshot)
    assert [victim.metadata.name for victim in found] == gone
    assert (
        check_admission(critical, replace(snapshot, pods=tuple(p for p in snapshot.pods if p not in found)))
        is None
    )


def test_node_preempts_no_pods_if_it_cannot_free_enough_resources_for_a_critical_pod():
    found = select_victims(pod("critical", priority=2_000_000_000, cpu="4"), node_snapshot(SMALL, SYSTEM))
    assert isinstance(found, TerminationReason)
    assert found.reason == "UnexpectedAdmissionError"
    assert found.message.endswith(
        "no set of running pods found to reclaim resources: [(res: cpu, q: 1000), ]"
    )


async def test_critical_pod_preempts_regular_pod_on_full_node(harness, pod_factory):
    harness.start()
    resources = {"resources": {"requests": {"cpu": "3"}}}
    usual = pod_factory(
        {"containers": [{"name": "main", "image": "fake/sleep", **resources}]}, name="usual", uid="uid-usual"
    )
    harness.put(usual)
    await harness.until(
        lambda: (
            "uid-usual" in harness.reporter.statuses
            and harness.reporter.statuses["uid-usual"][-1].phase == "Running"
        )
    )
    urgent = pod_factory(
        {"priority": 2_000_001_000, "containers": [{"name": "main", "image": "fake/sleep", **resources}]},
        name="urgent",
        uid="uid-urgent",
    )
    harness.put(urgent)
    await harness.until(
        lambda: (
            "uid-urgent" in harness.reporter.statuses
            and harness.reporter.statuses["uid-urgent"][-1].phase == "Running"
        )
    )
    ended = harness.reporter.statuses["uid-usual"][-1]
    assert (ended.phase, ended.reason) == ("Failed", "Preempting")
