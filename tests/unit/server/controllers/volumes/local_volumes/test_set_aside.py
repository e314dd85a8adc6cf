"""Tests the size limit of a volume's set-aside data."""

from edgekube.server.controllers.volumes.local_volumes.plan import plan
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
        "recovery": (FULL | {"isDamaged": True}, [], False),
    },
)
def test_no_more_intact_data_is_set_aside_over_the_limit(report, siblings, is_refused):
    current = volume(reports={"a": report}, request={"id": "1", "action": "Restore"})
    planned = plan_request(state(current, siblings=siblings), current.spec.request)
    assert (planned.spec.transition is None) == is_refused
    assert not is_refused or "--only set-aside" in planned.result.message
