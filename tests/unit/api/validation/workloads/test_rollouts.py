"""Tests the validation of RolloutPolicies and StagedRollouts through the API server."""

import pytest

from edgekube.api.errors import BadRequest, Invalid
from edgekube.api.kinds import apps_v1 as apps
from edgekube.api.kinds.edgekube_rollouts_v1 import ROLLOUT_POLICIES, STAGED_ROLLOUTS
from edgekube.api.resource import Key

VALID = {
    "waves": [{"name": "canary", "nodeSelector": {"matchLabels": {"ring": "a"}}, "nodes": "20%"}],
    "soakSeconds": 0,
    "maxFailures": "10%",
    "minReadySeconds": 0,
    "maintenanceWindow": {"hours": "22:00-02:00", "days": ["Sat"]},
}
INVALID = [
    ({"waves": [{}]}, "spec.waves[0].name"),
    ({"waves": [{"name": "rest"}]}, "spec.waves[0].name"),
    ({"waves": [{"name": "a"}, {"name": "a"}]}, "spec.waves[1].name"),
    ({"waves": [{"name": "a", "nodes": 0}]}, "spec.waves[0].nodes"),
    ({"waves": [{"name": "a", "nodes": "00%"}]}, "spec.waves[0].nodes"),
    ({"waves": [{"name": "a", "nodes": "101%"}]}, "spec.waves[0].nodes"),
    ({"waves": [{"name": "a", "nodes": "two"}]}, "spec.waves[0].nodes"),
    ({"waves": [{"name": "a", "nodeSelector": {"matchLabels": {"a b": "c"}}}]}, "spec.waves[0].nodeSelector"),
    ({"waves": [{"name": f"w{number}"} for number in range(33)]}, "spec.waves"),
    ({"soakSeconds": -1}, "spec.soakSeconds"),
    ({"soakSeconds": 10**9}, "spec.soakSeconds"),
    ({"soakSeconds": "5m"}, "spec.soakSeconds"),
    ({"readyTimeoutSeconds": 0}, "spec.readyTimeoutSeconds"),
    ({"maxFailures": -1}, "spec.maxFailures"),
    ({"maintenanceWindow": {}}, "spec.maintenanceWindow.hours"),
    ({"maintenanceWindow": {"hours": "2-5"}}, "spec.maintenanceWindow.hours"),
    ({"maintenanceWindow": {"hours": "02:00-05:00", "days": ["Monday"]}}, "spec.maintenanceWindow.days[0]"),
]


async def create(client, resource, spec, **metadata):
    await client.post(resource, Key("default", ""), "", {"metadata": {"name": "a", **metadata}, "spec": spec})
    return await client.get(resource, Key("default", "a"))


async def test_invalid_policy_is_refused_with_the_name_of_the_field(api_client):
    for change, field in INVALID:
        with pytest.raises((Invalid, BadRequest)) as refusal:
            await create(api_client, ROLLOUT_POLICIES, VALID | change)
        assert field in str(refusal.value)
    spec = (await create(api_client, ROLLOUT_POLICIES, VALID)).spec
    assert (spec.soak_seconds, spec.min_ready_seconds, spec.ready_timeout_seconds) == (0, 0, 300)


async def test_rollout_accepts_only_pins_and_phases_that_the_controllers_can_read(api_client):
    with pytest.raises(Invalid, match=r"spec\.pins\[pi\]"):
        await create(api_client, STAGED_ROLLOUTS, {"pins": {"pi": ""}})
    await create(api_client, STAGED_ROLLOUTS, {"pins": {"pi": "5d8c7b"}})
    key = Key("default", "a")
    with pytest.raises(Invalid, match="phase"):
        await api_client.patch(STAGED_ROLLOUTS, key, {"status": {"phase": "Done"}}, subresource="status")
    await api_client.patch(STAGED_ROLLOUTS, key, {"status": {"phase": "Complete"}}, subresource="status")


async def test_policy_annotation_belongs_on_the_workload_and_not_on_its_template(api_client):
    annotations = {"edgekube.io/rollout-policy": "careful"}

    def spec(**metadata):
        template = {
            "metadata": {"labels": {"app": "a"}, **metadata},
            "spec": {"containers": [{"name": "a", "image": "a"}]},
        }
        return {"selector": {"matchLabels": {"app": "a"}}, "template": template}

    with pytest.raises(Invalid, match="Move it to the workload's own"):
        await create(api_client, apps.DAEMON_SETS, spec(annotations=annotations))
    await create(api_client, apps.DAEMON_SETS, spec(), annotations=annotations)
