"""A full node makes room for a critical pod: few others go, the cheapest first, and only if it helps."""

from dataclasses import replace

import pytest

from edgekube.node.admission.checks import NodeSnapshot, Requests, check_admission
from edgekube.node.admission.preemption import make_room
from edgekube.node.pod.state import TerminationReason
from tests.support.node.rig import make_pod

ROOM = {"cpu": "4", "memory": "1Gi", "pods": "10"}


def pod(name, *, limits=False, priority=None, **requests):
    resources = {"requests": requests} | ({"limits": requests} if limits else {})
    spec = {"containers": [{"name": "main", "resources": resources}], "priority": priority}
    return make_pod(spec, name=name, uid=f"uid-{name}")


def place(*pods):
    return NodeSnapshot(name="pi", labels={}, taints=(), pods=pods, requests=Requests(), allocatable=ROOM)


BEST = pod("best")
SMALL = pod("small", cpu="500m", memory="1Mi")
LARGE = pod("large", cpu="1500m", memory="1Mi")
SURE = pod("sure", limits=True, cpu="2", memory="1Mi")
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
def test_few_go_and_the_guaranteed_last(cpu, gone):
    critical = pod("critical", priority=2_000_001_000, cpu=cpu)
    at = place(BEST, SMALL, LARGE, SURE)
    found = make_room(critical, at)
    assert [victim.metadata.name for victim in found] == gone
    assert check_admission(critical, replace(at, pods=tuple(p for p in at.pods if p not in found))) is None


def test_what_cannot_be_helped_ends_nobody():
    found = make_room(pod("critical", priority=2_000_000_000, cpu="4"), place(SMALL, SYSTEM))
    assert isinstance(found, TerminationReason)
    assert found.reason == "UnexpectedAdmissionError"
    assert found.message.endswith(
        "no set of running pods found to reclaim resources: [(res: cpu, q: 1000), ]"
    )


async def test_a_static_pod_takes_anothers_place(rig, pod_of):
    rig.start()
    ask = {"resources": {"requests": {"cpu": "3"}}}
    usual = pod_of(
        {"containers": [{"name": "main", "image": "fake/sleep", **ask}]}, name="usual", uid="uid-usual"
    )
    rig.put(usual)
    await rig.until(
        lambda: "uid-usual" in rig.notes.statuses and rig.notes.statuses["uid-usual"][-1].phase == "Running"
    )
    urgent = pod_of(
        {"priority": 2_000_001_000, "containers": [{"name": "main", "image": "fake/sleep", **ask}]},
        name="urgent",
        uid="uid-urgent",
    )
    rig.put(urgent)
    await rig.until(
        lambda: "uid-urgent" in rig.notes.statuses and rig.notes.statuses["uid-urgent"][-1].phase == "Running"
    )
    ended = rig.notes.statuses["uid-usual"][-1]
    assert (ended.phase, ended.reason) == ("Failed", "Preempting")
