"""Tests the Dangling condition, which shows whether a FlowSchema's priority level exists."""

from edgekube.api.kinds.flowcontrol_v1 import FLOW_SCHEMAS, PRIORITY_LEVELS
from edgekube.api.resource import Key
from edgekube.server.controllers.flow_schema_status import FlowControlObject, conditions

API = "flowcontrol.apiserver.k8s.io/v1"
KEY = Key("", "mine")
LEVEL = {
    "apiVersion": API,
    "kind": "PriorityLevelConfiguration",
    "metadata": {"name": "own"},
    "spec": {
        "type": "Limited",
        "limited": {"nominalConcurrencyShares": 1, "limitResponse": {"type": "Reject"}},
    },
}
SCHEMA = {
    "apiVersion": API,
    "kind": "FlowSchema",
    "metadata": {"name": "mine"},
    "spec": {"matchingPrecedence": 500, "priorityLevelConfiguration": {"name": "own"}},
}


async def test_flow_schema_has_the_dangling_condition_while_its_priority_level_is_missing(control_plane):
    async def dangling(status, reason):
        found = await control_plane.client.get(FLOW_SCHEMAS, KEY)
        held = found.get("status", {}).get("conditions", [])
        return [(one["type"], one["status"], one["reason"]) for one in held] == [("Dangling", status, reason)]

    await control_plane.client.create(FLOW_SCHEMAS, SCHEMA)
    await control_plane.eventually(lambda: dangling("True", "NotFound"))
    await control_plane.client.create(PRIORITY_LEVELS, LEVEL)
    await control_plane.eventually(lambda: dangling("False", "Found"))
    await control_plane.client.delete(PRIORITY_LEVELS, Key("", "own"))
    await control_plane.eventually(lambda: dangling("True", "NotFound"))


def test_flow_schema_status_changes_only_when_needed_and_keeps_other_conditions():
    schema = FlowControlObject(
        spec=SCHEMA["spec"], status={"conditions": [{"type": "Other", "status": "True"}]}
    )
    other, own = conditions(schema, found=True, now="t1")
    assert (other, own["lastTransitionTime"]) == ({"type": "Other", "status": "True"}, "t1")
    assert own["message"].endswith('object named "own" and it exists')
    assert (
        conditions(FlowControlObject(spec=SCHEMA["spec"], status={"conditions": [own]}), found=True, now="t2")
        is None
    )
    (changed,) = conditions(
        FlowControlObject(spec=SCHEMA["spec"], status={"conditions": [own]}), found=False, now="t2"
    )
    assert (changed["status"], changed["lastTransitionTime"]) == ("True", "t2")
