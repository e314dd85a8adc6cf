"""Tests for the resources that the scheduler counts for a pod during an in-place resize."""

from unittest.mock import Mock, call

import pytest
from msgspec.structs import replace

from edgekube.server.scheduler.event_handlers import EventHandlers
from edgekube.server.scheduler.node_info import pod_info
from edgekube.server.scheduler.plugins import ClusterEvent
from edgekube.server.scheduler.pod_resize import resources_changed
from tests.support.pods import build_pod


def pod(requested, allocated=None, actual=None, reason="", generation=2):
    status = {"name": "main", "image": "", "imageID": "", "ready": True, "restartCount": 0}
    if allocated is not None:
        status |= {
            "allocatedResources": {"cpu": allocated},
            "resources": {"requests": {"cpu": actual or allocated}},
        }
    conditions = [{"type": "PodResizePending", "status": "True", "reason": reason}] if reason else []
    return build_pod(
        "web",
        {"nodeName": "n"},
        container={"resources": {"requests": {"cpu": requested, "memory": "1Gi"}}},
        status={"containerStatuses": [status], "conditions": conditions},
        namespace="default",
        uid="u",
        generation=generation,
    )


@pytest.mark.parametrize(
    ("resizing_pod", "cpu"),
    [
        (pod("1"), 1000),
        (pod("1", "2", generation=1), 1000),
        (pod("2", "1"), 2000),
        (pod("1", "2"), 2000),
        (pod("1", "1", "2"), 2000),
        (pod("900", "1", reason="Infeasible"), 1000),
        (pod("3", "1", reason="Deferred"), 3000),
    ],
)
def test_scheduler_counts_resizing_pod_by_its_largest_feasible_cpu_request(resizing_pod, cpu):
    assert pod_info(resizing_pod).requests == {"cpu": cpu, "memory": 1 << 30}


def test_scheduler_detects_when_pod_resize_releases_resources():
    assert resources_changed(pod("1", "2"), pod("1", "1"))
    assert not resources_changed(pod("1", "1"), pod("1", "1"))
    assert not resources_changed(pod("1", generation=1), pod("1", "1", generation=1))


def test_waiting_pods_are_retried_when_one_event_changes_labels_and_releases_resources():
    relabeled = pod("1", "1")
    relabeled = replace(relabeled, metadata=replace(relabeled.metadata, labels={"size": "small"}))
    queue = Mock()
    EventHandlers(Mock(), Mock(), queue, bool)._on_pod(pod("1", "2"), relabeled)
    assert queue.on_cluster_event.mock_calls == [call(ClusterEvent.POD_LABELS), call(ClusterEvent.POD_GONE)]
