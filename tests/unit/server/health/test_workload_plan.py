"""Tests that the carrier of host changes raises no alarm while it does its work."""

import pytest
from msgspec.structs import replace

from edgekube.api.edge.host_changes import ANNOTATION
from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib.clock import parse_time
from edgekube.lib.problems import Subject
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
