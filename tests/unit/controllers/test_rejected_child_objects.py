"""A workload whose children the API refuses says so."""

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
        (apps.STATEFUL_SETS, "controllerrevisions.apps", lambda status: True),
        (batch.CRON_JOBS, "jobs.batch", lambda status: True),
    ],
)
async def test_by_event_and_status(world, resource, child, shows):
    async def create(kind, spec):
        tree = {"metadata": {"name": "web", "namespace": "default"}, "spec": spec}
        await world.client.create(kind, msgspec.convert(tree, kind.type))

    async def counted():
        return (await world.list(core.RESOURCE_QUOTAS))[0].status.used

    async def told():
        warned = [e for e in await world.list(core.EVENTS) if e.involved_object.kind == resource.kind]
        return any("exceeded quota" in e.message for e in warned) and shows(
            (await world.list(resource))[0].status
        )

    await world.node("n1")
    await create(core.RESOURCE_QUOTAS, {"hard": {f"count/{child}": "0"}})
    await world.eventually(counted)
    await create(resource, JOBS if resource is batch.CRON_JOBS else PODS)
    await world.eventually(told)
