"""Tests that neither a joining node nor the work of the carrier of host changes raises a false alarm."""

import pytest
from msgspec.structs import replace

from edgekube.api.edge.failure_causes import CAUSE
from edgekube.api.edge.host_changes import ANNOTATION
from edgekube.api.edge.pod_rollouts import DOWNLOADS_FOR_ANNOTATION
from edgekube.api.types import core_v1
from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib.clock import parse_time
from edgekube.lib.problems import Subject
from edgekube.server.health.plan import plan_board
from edgekube.server.health.workload_plan import ObservedWorkload, plan_problems
from tests.support.rollout_states import TIME, node, owner, pod


@pytest.mark.parametrize("namespace", ["kube-system", "default"])
@pytest.mark.parametrize(("is_online", "reason"), [(True, "PodNotReady"), (False, "NodeNotReady")])
def test_carrier_may_be_unready_and_reboot_its_node(namespace, is_online, reason):
    unready = pod("a", ready=False, annotations={ANNOTATION: "{}"}, creation_timestamp=TIME)
    workload = ObservedWorkload(
        key=Subject("DaemonSet", namespace, "host-changes"),
        owner=owner("DaemonSet"),
        pods=[replace(unready, metadata=replace(unready.metadata, namespace=namespace))],
        nodes=ObjectCache([node("a", ready=is_online)]),
        warnings=lambda _uid: (),
        now=parse_time(TIME),
        unreported_since=parse_time(TIME) - 600,
        **{name: ObjectCache() for name in ("claims", "volumes", "classes", "images", "cron_jobs")},
    )
    assert [each.reason for each in plan_problems(workload)] == ([reason] if namespace == "default" else [])


@pytest.mark.parametrize(
    ("kind", "namespace", "has_reported", "ready_pods", "reasons"),
    [
        ("DaemonSet", "default", False, 1, []),
        ("DaemonSet", "kube-system", False, 0, []),
        ("DaemonSet", "default", False, 0, ["NodesUnavailable"]),
        ("Deployment", "default", False, 1, ["NodesUnavailable"]),
        ("DaemonSet", "kube-system", True, 1, ["TooManyPods"]),
    ],
)
def test_daemon_set_may_wait_for_the_first_report_of_a_node(
    kind, namespace, has_reported, ready_pods, reasons
):
    new = node("b", labels={"name": "b"})
    pending = pod(
        "b",
        ready=False,
        conditions=[
            {"type": "PodScheduled", "status": "False", "reason": "Unschedulable"},
            {"type": CAUSE, "status": "True", "reason": "TooManyPods"},
        ],
        spec={"nodeName": "", "nodeSelector": {"name": "b"}},
        annotations={ANNOTATION: "{}"},
        creation_timestamp=TIME,
    )
    pending = replace(pending, metadata=replace(pending.metadata, namespace=namespace))
    workload = ObservedWorkload(
        key=Subject(kind, namespace, "host-changes"),
        owner=owner(kind),
        pods=[pending, *[pod("a")] * ready_pods],
        nodes=ObjectCache([node("a"), new if has_reported else core_v1.Node(metadata=new.metadata)]),
        warnings=lambda _uid: (),
        now=parse_time(TIME) + 600,
        unreported_since=parse_time(TIME),
        **{name: ObjectCache() for name in ("claims", "volumes", "classes", "images", "cron_jobs")},
    )
    assert [each.reason for each in plan_problems(workload)] == reasons


@pytest.mark.parametrize(
    ("annotations", "is_counted"), [({}, True), ({DOWNLOADS_FOR_ANNOTATION: "Deployment/app"}, False)]
)
def test_download_pod_has_problems_but_is_no_workload(annotations, is_counted):
    status = {"phase": "Failed", "reason": "Evicted", "message": "The disk is full."}
    workload = ObservedWorkload(
        key=Subject("Pod", "default", "a"),
        owner=None,
        pods=[pod("a", annotations=annotations, status=status, creation_timestamp=TIME)],
        nodes=ObjectCache([node("a")]),
        warnings=lambda _uid: (),
        now=parse_time(TIME),
        **{name: ObjectCache() for name in ("claims", "volumes", "classes", "images", "cron_jobs")},
    )
    (problem,) = plan_problems(workload)
    assert ("desired" in problem.values) == is_counted
    running = pod("a", annotations=annotations)
    board = plan_board(node("a"), [running], sample=None, before=None, now=0, is_zone_offline=False)
    assert bool(board.workloads) == is_counted
