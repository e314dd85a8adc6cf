"""Tests of objects that are written in one API version and read in another."""

from unittest.mock import AsyncMock

import pytest

from edgekube.api.conversion import convert
from edgekube.api.errors import InternalError
from edgekube.api.kinds.core_v1 import PODS
from edgekube.apiserver.base.request import Event
from edgekube.apiserver.registry.versions import ServedVersion

EVENTS = "/apis/events.k8s.io/v1/namespaces/default/events"
CORE_EVENTS = "/api/v1/namespaces/default/events"
V2 = "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers"
V1 = V2.replace("v2", "v1")


def new_event(name="e1"):
    return {
        "apiVersion": "events.k8s.io/v1",
        "kind": "Event",
        "metadata": {"name": name, "namespace": "default"},
        "eventTime": "2026-01-01T00:00:00.000000Z",
        "action": "Binding",
        "reason": "Scheduled",
        "type": "Normal",
        "note": "assigned",
        "reportingController": "example.com/s",
        "reportingInstance": "s-1",
        "regarding": {"kind": "Pod", "name": "p", "namespace": "default"},
    }


async def test_event_is_converted_between_core_and_events_api_groups(api):
    created = await api.post(EVENTS, new_event())
    assert (created["apiVersion"], created["note"]) == ("events.k8s.io/v1", "assigned")
    old = await api.get(f"{CORE_EVENTS}/e1")
    assert (old["message"], old["involvedObject"]["name"], old["reportingComponent"]) == (
        "assigned",
        "p",
        "example.com/s",
    )
    assert "note" not in old
    changed = await api.patch(
        f"{EVENTS}/e1", {"series": {"count": 2, "lastObservedTime": "2026-01-01T00:00:01.000000Z"}}
    )
    assert changed["series"]["count"] == 2
    await api.patch(f"{CORE_EVENTS}/e1", {"count": 5})
    listed = await api.get(EVENTS)
    assert listed["kind"] == "EventList"
    assert listed["items"][0]["deprecatedCount"] == 5
    status = await api.post(f"{EVENTS}?fieldValidation=Strict", {**new_event("e2"), "message": "x"}, 400)
    assert 'unknown field "message"' in status["message"]


async def test_watch_in_events_api_group_converts_core_events(api):
    events = await api.watch(
        f"{EVENTS}?watch=true&timeoutSeconds=5&sendInitialEvents=true&resourceVersionMatch=NotOlderThan&allowWatchBookmarks=true"
    )
    await api.post(
        CORE_EVENTS,
        {
            "metadata": {"name": "e", "namespace": "default"},
            "involvedObject": {"kind": "Pod", "name": "p", "namespace": "default"},
            "message": "hello",
            "reason": "R",
            "type": "Normal",
        },
    )
    async for batch in events:
        added = [event.raw for event in batch if event.type == "ADDED"]
        if added:
            assert b'"note":"hello"' in added[0]
            assert b'"apiVersion":"events.k8s.io/v1"' in added[0]
            break
    await events.aclose()


async def test_horizontal_pod_autoscaler_keeps_v2_fields_when_updated_through_v1(api):
    target = {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}
    created = await api.post(
        V1,
        {
            "apiVersion": "autoscaling/v1",
            "kind": "HorizontalPodAutoscaler",
            "metadata": {"name": "web"},
            "spec": {"scaleTargetRef": target, "maxReplicas": 5, "targetCPUUtilizationPercentage": 60},
        },
    )
    assert created["spec"]["targetCPUUtilizationPercentage"] == 60
    newer = await api.get(f"{V2}/web")
    assert newer["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"] == 60
    await api.patch(f"{V2}/web", {"spec": {"behavior": {"scaleDown": {"stabilizationWindowSeconds": 5}}}})
    older = await api.get(f"{V1}/web")
    assert "behavior" not in older["spec"]
    older["spec"]["maxReplicas"] = 7
    await api.put(f"{V1}/web", older)
    newer = await api.get(f"{V2}/web")
    assert newer["spec"]["maxReplicas"] == 7
    assert newer["spec"]["behavior"]["scaleDown"]["stabilizationWindowSeconds"] == 5
    groups = await api.get("/apis/autoscaling")
    assert groups["preferredVersion"]["version"] == "v2"


@pytest.mark.parametrize(
    ("tree", "other"),
    [
        (new_event(), "v1"),
        (
            {
                "apiVersion": "autoscaling/v2",
                "kind": "HorizontalPodAutoscaler",
                "metadata": {"name": "x", "annotations": {"a": "b"}},
                "spec": {
                    "maxReplicas": 3,
                    "behavior": {"scaleUp": {"selectPolicy": "Min"}},
                    "metrics": [
                        {
                            "type": "Resource",
                            "resource": {
                                "name": "cpu",
                                "target": {"type": "Utilization", "averageUtilization": 9},
                            },
                        },
                        {
                            "type": "Resource",
                            "resource": {
                                "name": "memory",
                                "target": {"type": "AverageValue", "averageValue": "1Gi"},
                            },
                        },
                    ],
                },
                "status": {
                    "currentReplicas": 1,
                    "desiredReplicas": 2,
                    "conditions": [{"type": "AbleToScale", "status": "True"}],
                    "currentMetrics": [
                        {
                            "type": "Resource",
                            "resource": {"name": "cpu", "current": {"averageUtilization": 3}},
                        }
                    ],
                },
            },
            "autoscaling/v1",
        ),
    ],
)
def test_api_version_conversion_round_trip_is_lossless(tree, other):
    assert convert(convert(tree, other), tree["apiVersion"]) == tree


def test_autoscaler_conversion_ignores_a_malformed_metrics_annotation():
    tree = {
        "apiVersion": "autoscaling/v1",
        "kind": "HorizontalPodAutoscaler",
        "spec": {},
        "metadata": {"annotations": {"autoscaling.alpha.kubernetes.io/metrics": "{"}},
    }
    assert convert(tree, "autoscaling/v2")["spec"] == {}


async def test_events_api_group_validates_more_fields_than_core_events(api):
    await api.post(CORE_EVENTS, {"metadata": {"name": "a"}, "involvedObject": {"namespace": "default"}})
    status = await api.post(
        EVENTS, {"metadata": {"name": "b"}, "deprecatedCount": 2, "type": "Some"}, code=422
    )
    assert status["message"].startswith('Event.events.k8s.io "b" is invalid: ')
    assert {cause["field"] for cause in status["details"]["causes"]} == {
        "eventTime",
        "reportingController",
        "reportingInstance",
        "action",
        "reason",
        "type",
        "count",
    }


async def test_failed_conversion_ends_a_watch_with_an_error_event():
    async def stored():
        yield [Event("ADDED", b"{}")]

    version = ServedVersion(PODS, PODS, AsyncMock(side_effect=InternalError("the webhook failed")))
    assert [each.type async for batch in version.events(stored()) for each in batch] == ["ERROR"]
