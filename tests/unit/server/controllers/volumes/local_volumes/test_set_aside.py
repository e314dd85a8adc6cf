"""Tests the size limit of a volume's set-aside data."""

from msgspec.structs import replace

from edgekube.api.edge.local_volumes import RequestResult, VolumeRequest
from edgekube.server.controllers.volumes.local_volumes.plan import plan
from edgekube.server.controllers.volumes.local_volumes.set_aside import plan_pruning, set_aside_refusal
from edgekube.server.controllers.volumes.local_volumes.triggers import plan_request
from tests.support.controllers.local_volumes import OFFLINE, persistent_volume, state, volume
from tests.support.tables import cases

WEEK = 7 * 24 * 3600
FULL = {"setAsidePaths": ["/1", "/2"], "expendablePath": "/1", "setAsideBytes": 201, "diskBytes": 1000}


@cases(
    "report, fields, is_deleted",
    {
        "over the limit": ({}, {}, True),
        "at the limit": ({"setAsideBytes": 200}, {}, False),
        "recently replaced": ({}, {"same_primary_seconds": WEEK - 1}, False),
        "newest": ({"expendablePath": "/2"}, {}, False),
        "diverged": ({"expendablePath": ""}, {}, False),
        "data is missing": ({"state": "Missing"}, {}, False),
        "data is damaged": ({"isDamaged": True}, {}, False),
        "primary is offline": ({}, {"a": OFFLINE}, False),
    },
)
def test_oldest_data_over_the_limit_is_deleted_with_an_event(report, fields, is_deleted):
    current = volume(reports={"a": FULL | report})
    planned = plan(state(current, persistent=persistent_volume(), **{"same_primary_seconds": WEEK} | fields))
    assert bool(planned.spec.discard) == is_deleted
    if is_deleted:
        assert (planned.spec.discard.locations, planned.event.reason) == (("a:/1",), "SetAsideDataPruned")


@cases(
    "report, siblings, is_refused",
    {
        "over the limit": (FULL, [], True),
        "other volume of the pod": ({}, [volume(reports={"a": FULL})], True),
        "rest of a restore": ({"missedBackup": "ab12"}, [volume(reports={"a": FULL})], False),
        "undo of the only replacement": (FULL | {"setAsidePaths": ["/1"]}, [], False),
        "too many versions to list": (FULL | {"setAsidePaths": ["/aside"]}, [], True),
        "recovery of another volume": (FULL, [volume(reports={"a": {"isDamaged": True}})], False),
        "other volume is elsewhere": (
            {},
            [volume(roles={"a": "Retired", "b": "Primary"}, reports={"a": {"epoch": 4}})],
            False,
        ),
        "recovery": (FULL | {"isDamaged": True}, [], False),
    },
)
def test_no_more_intact_data_is_set_aside_over_the_limit(report, siblings, is_refused):
    current = volume(reports={"a": report}, request={"id": "1", "action": "Restore"})
    planned = plan_request(state(current, siblings=siblings), current.spec.request)
    assert (planned.spec.transition is None) == is_refused
    assert not is_refused or "--only set-aside" in planned.result.message


@cases(
    "spec, fields",
    {
        "other data is being deleted": ({"discard": {"epoch": 5, "locations": ["b:/2"]}}, {}),
        "data is being prepared": ({"source": {"type": "Existing"}}, {}),
        "transition": ({"transition": {"action": "Move", "fromNode": "a", "toNode": "b"}}, {}),
        "request": ({"request": {"id": "1", "action": "UseStandby"}}, {}),
        "review": ({"review": {}}, {}),
        "primary has not reported": ({"reports": {"a": {"epoch": 4}, "b": FULL}}, {}),
        "primary is offline": ({}, {"a": OFFLINE}),
        "holder is offline": ({}, {"b": OFFLINE}),
    },
)
def test_no_data_is_pruned_while_it_may_be_needed(spec, fields):
    full = {"reports": {"b": FULL}}
    assert plan_pruning(state(volume(**full), same_primary_seconds=WEEK)).spec.discard.locations == ("b:/1",)
    assert plan_pruning(state(volume(**full | spec), same_primary_seconds=WEEK, **fields)) is None


@cases(
    "action, report, last_id, primary, is_refused",
    {
        "new request": ("Restore", {}, "old", {}, True),
        "request has begun": ("Restore", {}, "new", {}, False),
        "primary is offline": ("Restore", {}, "old", OFFLINE, False),
        "move": ("Move", {}, "old", {}, False),
        "import after a partial restore": ("Import", {"missedBackup": "ab12"}, "old", {}, True),
    },
)
def test_limit_applies_only_to_a_new_replacement_of_available_data(
    action, report, last_id, primary, is_refused
):
    current = volume(reports={"a": FULL | report})
    status = replace(current.status, result=RequestResult(id=last_id, state="Running"))
    found = state(replace(current, status=status), a=primary)
    assert bool(set_aside_refusal(found, VolumeRequest(id="new", action=action))) is is_refused
