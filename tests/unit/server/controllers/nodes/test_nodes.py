"""Tests node health, taint eviction, pod CIDR allocation and pod garbage collection."""

from ipaddress import ip_network

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from edgekube.api.edge.pod_rollouts import DOWNLOADS_FOR_ANNOTATION
from edgekube.api.helpers.taints import NO_EXECUTE, NO_SCHEDULE, NOT_READY, UNREACHABLE
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.lib.clock import parse_time
from edgekube.server.controllers import pod_gc
from edgekube.server.controllers.controller_refs import controller_reference
from edgekube.server.controllers.nodes.health import Heartbeat, plan, update_heartbeats
from edgekube.server.controllers.nodes.ipam import allocate_cidr
from edgekube.server.controllers.nodes.taint_eviction import evict_at

NOW = 1_000_000.0
GONE = "2026-01-01T00:00:00Z"


def taints(decided):
    return {(taint.key, taint.effect) for taint in decided.taints or ()}


def test_offline_node_gets_unknown_conditions_and_unreachable_taints(make):
    decided = plan(make.node("n1"), NOW, lost=True, evict=True)
    assert {c.status for c in decided.conditions} == {"Unknown"}
    ready = next(c for c in decided.conditions if c.type == "Ready")
    assert (ready.reason, ready.message) == (
        "NodeStatusUnknown",
        "Kubelet stopped posting node status.",
    )
    assert taints(decided) == {(UNREACHABLE, NO_SCHEDULE), (UNREACHABLE, NO_EXECUTE)}
    assert all(parse_time(taint.time_added) == NOW for taint in decided.taints)


def test_no_execute_taint_is_removed_from_an_offline_node_when_eviction_is_disabled(make):
    unreachable_taints = tuple(
        core_v1.Taint(key=UNREACHABLE, effect=effect) for effect in (NO_SCHEDULE, NO_EXECUTE)
    )
    decided = plan(make.node("n1", taints=unreachable_taints), NOW, lost=True, evict=False)
    assert taints(decided) == {(UNREACHABLE, NO_SCHEDULE)}


def test_recovered_node_loses_the_unreachable_taints_and_keeps_other_taints(make):
    other = core_v1.Taint(key="mine", effect=NO_EXECUTE)
    unreachable_taints = tuple(
        core_v1.Taint(key=UNREACHABLE, effect=effect) for effect in (NO_SCHEDULE, NO_EXECUTE)
    )
    decided = plan(make.node("n1", taints=(other, *unreachable_taints)), NOW, lost=False, evict=True)
    assert decided.taints == (other,)
    assert decided.conditions is None


def test_recently_disconnected_node_does_not_get_the_no_execute_taint_yet(make):
    node = make.node("n1", conditions=(("Ready", "Unknown"),))
    assert taints(plan(node, NOW, lost=False, evict=True)) == {(UNREACHABLE, NO_SCHEDULE)}
    unreachable_taints = tuple(
        core_v1.Taint(key=UNREACHABLE, effect=effect) for effect in (NO_SCHEDULE, NO_EXECUTE)
    )
    node = make.node("n1", conditions=(("Ready", "Unknown"),), taints=unreachable_taints)
    assert plan(node, NOW, lost=False, evict=True).taints is None


def test_node_that_reports_not_ready_gets_the_not_ready_taints(make):
    decided = plan(make.node("n1", conditions=(("Ready", "False"),)), NOW, lost=False, evict=True)
    assert taints(decided) == {(NOT_READY, NO_SCHEDULE), (NOT_READY, NO_EXECUTE)}


@pytest.mark.parametrize(
    ("condition", "taint"),
    [
        ("MemoryPressure", "memory-pressure"),
        ("DiskPressure", "disk-pressure"),
        ("PIDPressure", "pid-pressure"),
        ("NetworkUnavailable", "network-unavailable"),
    ],
)
def test_node_has_a_no_schedule_taint_while_a_pressure_condition_is_true(make, condition, taint):
    key = f"node.kubernetes.io/{taint}"
    under = make.node("n1", conditions=(("Ready", "True"), (condition, "True")))
    assert taints(plan(under, NOW, lost=False, evict=True)) == {(key, NO_SCHEDULE)}
    tainted = (core_v1.Taint(key=key, effect=NO_SCHEDULE),)
    over = make.node("n1", conditions=(("Ready", "True"), (condition, "False")), taints=tainted)
    assert plan(over, NOW, lost=False, evict=True).taints == ()
    lost = plan(
        make.node("n1", conditions=(("Ready", "Unknown"), (condition, "Unknown")), taints=tainted),
        NOW,
        lost=True,
        evict=True,
    )
    assert (key, NO_SCHEDULE) not in taints(lost)


def test_a_cordoned_node_is_tainted(make):
    node = make.node("n1")
    cordoned = msgspec.structs.replace(node, spec=msgspec.structs.replace(node.spec, unschedulable=True))
    decided = plan(cordoned, NOW, lost=False, evict=True)
    assert taints(decided) == {("node.kubernetes.io/unschedulable", NO_SCHEDULE)}
    back = msgspec.structs.replace(node, spec=core_v1.NodeSpec(taints=decided.taints))
    assert plan(back, NOW, lost=False, evict=True).taints == ()


@pytest.mark.parametrize(("ready", "lost"), [("True", False), ("False", False), ("Unknown", True)])
def test_node_health_reconciliation_is_idempotent(make, ready, lost):
    node = make.node("n1", conditions=(("Ready", ready),))
    first = plan(node, NOW, lost=lost, evict=True)
    again = make.node("n1", taints=first.taints or ())
    conditions = first.conditions or node.status.conditions
    again = msgspec.structs.replace(again, status=core_v1.NodeStatus(conditions=conditions))
    second = plan(again, NOW + 100, lost=lost, evict=True)
    assert (second.conditions, second.taints) == (None, None)


def test_node_heartbeats_are_timed_with_the_clock_of_the_server(make):
    node = make.node("n1")
    first = update_heartbeats([node], {"n1": "long ago"}, {}, NOW)
    assert first == {"n1": Heartbeat("long ago", NOW)}
    assert update_heartbeats([node], {"n1": "long ago"}, first, NOW + 50) == first
    assert update_heartbeats([node], {"n1": "later"}, first, NOW + 50)["n1"].observed_at == NOW + 50


def tolerate(seconds=None, key=UNREACHABLE):
    return core_v1.Toleration(key=key, operator="Exists", effect=NO_EXECUTE, toleration_seconds=seconds)


@pytest.mark.parametrize(
    ("tolerations", "expected"),
    [
        ((), NOW),
        ((tolerate(300),), NOW + 200),
        ((tolerate(),), None),
        ((tolerate(300), tolerate(150)), NOW + 50),
        ((tolerate(300, key="other"),), NOW),
        ((tolerate(-5),), NOW - 100),
    ],
)
def test_taint_eviction_time_honors_tolerations(make, tolerations, expected):
    pod = make.pod(node="n1")
    pod = msgspec.structs.replace(pod, spec=msgspec.structs.replace(pod.spec, tolerations=tolerations))
    taint = core_v1.Taint(key=UNREACHABLE, effect=NO_EXECUTE)
    assert evict_at(pod.spec.tolerations, {taint: NOW - 100}, NOW) == expected


@given(st.lists(st.one_of(st.none(), st.integers(0, 40)), max_size=60))
def test_allocated_pod_cidrs_never_overlap(script):
    cluster = ip_network("10.42.0.0/19")
    allocated = []
    for step in script:
        if step is not None and step < len(allocated):
            allocated.pop(step)
            continue
        chosen = allocate_cidr(cluster, 24, allocated)
        if chosen is None:
            assert len(allocated) == 32
            continue
        network = ip_network(chosen)
        assert network.prefixlen == 24
        assert network.subnet_of(cluster)
        assert not any(network.overlaps(ip_network(other)) for other in allocated)
        allocated.append(chosen)


def test_pod_cidr_allocation_skips_manually_assigned_cidrs():
    cluster = ip_network("10.42.0.0/22")
    assert allocate_cidr(cluster, 24, ["10.42.0.0/23"]) == "10.42.2.0/24"
    assert allocate_cidr(cluster, 24, ["10.42.0.64/28"]) == "10.42.1.0/24"
    assert allocate_cidr(cluster, 24, ["10.0.0.0/8"]) is None
    assert allocate_cidr(ip_network("fd00::/48"), 64, ["fd00::/64", "10.42.0.0/24"]) == "fd00:0:0:1::/64"


def test_pods_of_a_deleted_node_are_garbage_collected_after_a_delay(make):
    pods = [
        make.pod("stray", node="dead"),
        make.pod("fine", node="n1"),
        make.pod("unbound", deletion_timestamp=GONE),
    ]
    early = pod_gc.plan(pods, {"n1"}, {"dead": NOW - 10}, NOW, keep=10)
    assert (early.orphans, early.requeue_after) == ((), 30)
    assert [pod.metadata.name for pod in early.surplus] == ["unbound"]
    late = pod_gc.plan(pods, {"n1"}, {"dead": NOW - 40}, NOW, keep=10)
    assert [pod.metadata.name for pod in late.orphans] == ["stray"]


def test_oldest_terminated_pods_over_the_limit_are_garbage_collected(make):
    pods = [make.pod(f"p{n}", node="n1", phase="Succeeded", created=n) for n in (3, 1, 2)]
    decided = pod_gc.plan(pods, {"n1"}, {}, NOW, keep=2)
    assert [pod.metadata.name for pod in decided.surplus] == ["p1"]


def test_only_a_pod_that_quotas_count_keeps_a_download_pod_and_only_the_newest(make):
    def download(name, owner, *, created=1, namespace="default", phase="Pending"):
        pod = make.pod(name, node="n1", phase=phase, created=created)
        metadata = msgspec.structs.replace(
            pod.metadata,
            namespace=namespace,
            annotations={DOWNLOADS_FOR_ANNOTATION: "Deployment/app"},
            owner_references=(controller_reference(owner),),
        )
        return msgspec.structs.replace(pod, metadata=metadata)

    running = make.pod("running", node="n1")
    finished = make.pod("finished", node="n1", phase="Succeeded")
    stuck = make.pod("stuck", phase="Pending")
    deletion = {"deletion_timestamp": "1970-01-02T00:00:00Z", "deletion_grace_period_seconds": 0}
    stuck = msgspec.structs.replace(stuck, metadata=msgspec.structs.replace(stuck.metadata, **deletion))
    kept = download("kept", running, created=2)
    abandoned = [
        download("older", running),
        download("failed", running, created=3, phase="Failed"),
        download("of-a-pod-that-only-a-finalizer-keeps", stuck),
        download("of-a-finished-pod", finished),
        download("of-a-deleted-pod", make.pod("deleted")),
        download("of-a-download-pod", kept),
        download("of-another-namespace", running, created=3, namespace="other"),
    ]
    found = pod_gc.abandoned_downloads([*abandoned, kept, running, finished, stuck], NOW)
    assert {pod.metadata.name for pod in found} == {pod.metadata.name for pod in abandoned}


async def test_manually_added_no_execute_taint_evicts_a_pod_when_its_toleration_expires(control_plane):
    await control_plane.node("n1")
    toleration = core_v1.Toleration(key="k", operator="Exists", effect=NO_EXECUTE, toleration_seconds=1)
    spec = core_v1.PodSpec(containers=(core_v1.Container(name="c", image="i"),), tolerations=(toleration,))
    meta = meta_v1.ObjectMeta(name="p", namespace="default")
    await control_plane.client.create(core.PODS, core_v1.Pod(metadata=meta, spec=spec))

    async def phase():
        found = await control_plane.list(core.PODS, namespace="default")
        return found[0].status.phase if found else "gone"

    await control_plane.eventually(lambda: _is(phase, "Running"))
    taints = [{"key": "k", "value": "v", "effect": NO_EXECUTE}]
    await control_plane.client.patch(core.NODES, Key("", "n1"), {"spec": {"taints": taints}})
    await control_plane.eventually(lambda: _is(phase, "gone"))


async def _is(read, expected):
    return await read() == expected


async def test_node_registration_and_removal_are_recorded_as_events(control_plane):
    await control_plane.node("n1")

    async def has_events(*reasons):
        return {event.reason for event in await control_plane.list(core.EVENTS)} >= set(reasons)

    await control_plane.eventually(lambda: has_events("RegisteredNode"))
    await control_plane.client.delete(core.NODES, Key("", "n1"))
    await control_plane.eventually(lambda: has_events("RegisteredNode", "RemovingNode"))
