"""Tests that a workload reports when the API server rejects its child objects."""

import msgspec
import pytest

from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds import batch_v1 as batch
from edgekube.api.kinds import core_v1 as core

LABELS = {"app": "web"}
POD = {"containers": [{"name": "web", "image": "web:1"}]}
PODS = {"selector": {"matchLabels": LABELS}, "template": {"metadata": {"labels": LABELS}, "spec": POD}}
JOBS = {
    "schedule": "@every 1s",
    "jobTemplate": {"spec": {"template": {"spec": {**POD, "restartPolicy": "Never"}}}},
}


def has_no_revision_or_replicas(status):
    return status is None or not (status.update_revision or status.replicas)


def has_no_scheduled_job(status):
    return status is None or not (status.active or status.last_schedule_time)


@pytest.mark.parametrize(
    ("resource", "child", "shows"),
    [
        (
            apps.DEPLOYMENTS,
            "replicasets.apps",
            lambda status: "ReplicaSetCreateError" in str(status.conditions),
        ),
        (apps.DAEMON_SETS, "pods", lambda status: status.desired_number_scheduled == 1),
        (apps.STATEFUL_SETS, "pods", lambda status: status.observed_generation == 1),
        (apps.STATEFUL_SETS, "controllerrevisions.apps", has_no_revision_or_replicas),
        (batch.CRON_JOBS, "jobs.batch", has_no_scheduled_job),
    ],
)
async def test_workload_reports_child_objects_rejected_by_quota_in_events_and_status(
    control_plane, resource, child, shows
):
    async def create(kind, spec):
        tree = {"metadata": {"name": "web", "namespace": "default"}, "spec": spec}
        await control_plane.client.create(kind, msgspec.convert(tree, kind.type))

    async def counted():
        return (await control_plane.list(core.RESOURCE_QUOTAS))[0].status.used

    async def reported():
        warned = [e for e in await control_plane.list(core.EVENTS) if e.involved_object.kind == resource.kind]
        return any("exceeded quota" in e.message for e in warned) and shows(
            (await control_plane.list(resource))[0].status
        )

    await control_plane.node("n1")
    await create(core.RESOURCE_QUOTAS, {"hard": {f"count/{child}": "0"}})
    await control_plane.eventually(counted)
    await create(resource, JOBS if resource is batch.CRON_JOBS else PODS)
    await control_plane.eventually(reported)
