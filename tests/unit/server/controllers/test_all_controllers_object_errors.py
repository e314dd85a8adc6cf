"""Tests that an exception for one object becomes an event on it, and does not block the other objects."""

import pytest

from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds.apps_v1 import DEPLOYMENTS
from edgekube.server.controllers import pod_gc
from edgekube.server.controllers.deployment.controller import DeploymentReconciler
from edgekube.server.controllers.nodes import lifecycle
from edgekube.server.scheduler.scheduler import Scheduler
from tests.support.faults import fail_for_bad_object
from tests.support.pods import build_pod

pytestmark = [
    pytest.mark.attack("user", "blocks a component that all users share"),
    pytest.mark.expected_logs("cannot process .*bad"),
]


async def warning_about(control_plane, kind, *, name="bad", reason="ProcessingFailed"):
    async def find():
        for event in await control_plane.list(core.EVENTS):
            if (event.involved_object.kind, event.involved_object.name, event.reason) == (kind, name, reason):
                return event
        return None

    event = await control_plane.eventually(find)
    assert event.type == "Warning"
    return event


async def create_pod(control_plane, name, spec=None, **container):
    await control_plane.eventually(lambda: control_plane.list(core.SERVICE_ACCOUNTS, namespace="default"))
    await control_plane.client.create(
        core.PODS, build_pod(name, spec, container={"image": "web:1", **container}, namespace="default")
    )


async def test_pod_that_requests_1e30_cpus_is_reported_as_unschedulable(control_plane):
    await control_plane.node("n")
    await create_pod(control_plane, "bad", resources={"requests": {"cpu": "1e30"}})
    await control_plane.deploy()
    await control_plane.rolled_out()
    event = await warning_about(control_plane, "Pod", reason="FailedScheduling")
    assert "Insufficient cpu" in event.message


async def test_scheduler_reports_an_exception_as_an_event_on_the_pod(control_plane, monkeypatch):
    fail_for_bad_object(monkeypatch, Scheduler, "_decide")
    await control_plane.node("n")
    await create_pod(control_plane, "bad")
    await control_plane.deploy()
    await control_plane.rolled_out()
    event = await warning_about(control_plane, "Pod")
    assert "OverflowError" in event.message
    assert "confidential" not in event.message, "the text of an exception can quote a Secret"


async def test_controller_reports_an_exception_as_an_event_on_its_object(control_plane, monkeypatch):
    fail_for_bad_object(monkeypatch, DeploymentReconciler, "reconcile")
    await control_plane.node("n")
    await control_plane.deploy("bad")
    await control_plane.deploy()
    await control_plane.rolled_out()
    assert (await warning_about(control_plane, "Deployment")).source.component == "deployment"


async def test_change_handler_reports_an_exception_as_an_event_on_its_object(control_plane):
    control_plane.informers.of(DEPLOYMENTS).subscribe(lambda _old, new: 1 / (new.metadata.name != "bad"))
    await control_plane.deploy("bad")
    assert "ZeroDivisionError" in (await warning_about(control_plane, "Deployment")).message


async def test_node_lifecycle_controller_reports_an_exception_on_the_node(control_plane, monkeypatch):
    fail_for_bad_object(monkeypatch, lifecycle, "plan")
    await control_plane.node("bad")
    assert (await warning_about(control_plane, "Node")).source.component == "node-lifecycle"


async def test_pod_that_cannot_be_collected_does_not_keep_other_pods(control_plane, monkeypatch):
    monkeypatch.setattr(pod_gc, "NODE_QUARANTINE_SECONDS", 0)
    fail_for_bad_object(monkeypatch, pod_gc.PodGcReconciler, "_delete_orphan")
    for name in ("bad", "good"):
        await create_pod(control_plane, name, {"node_name": "removed"})

    async def only_the_bad_pod_remains():
        return [pod.metadata.name for pod in await control_plane.list(core.PODS)] == ["bad"]

    await control_plane.eventually(only_the_bad_pod_remains)
    await warning_about(control_plane, "Pod")
