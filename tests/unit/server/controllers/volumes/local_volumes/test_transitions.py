"""Tests the evidence that each step of a move requires."""

import pytest
from msgspec.structs import replace

from edgekube.api.edge.local_volumes import VolumeSource, VolumeTransition
from edgekube.server.controllers.volumes.local_volumes.plan import depends_on_time
from edgekube.server.controllers.volumes.local_volumes.transitions import (
    plan_transition,
    stranded_pods,
    switch,
)
from tests.support.controllers.local_volumes import (
    OFFLINE,
    WRITTEN_OFF,
    persistent_volume,
    pod,
    roles_in,
    state,
    volume,
)
from tests.support.tables import cases

MOVE = VolumeTransition(id="move", action="Move", from_node="a", from_epoch=4, to_node="b")
FINAL = {"handover": "2", "copy": {"handover": "2"}}
SWITCHED = {"roles": {"a": "Standby", "b": "Primary"}, "source": {"type": "Standby"}}


def step(changes, **fields):
    return plan_transition(state(volume(transition=MOVE, **changes), **fields), MOVE)


@pytest.mark.parametrize(
    ("copy", "handover"), [({}, "20"), ({"time": ""}, ""), ({"error": "failed"}, ""), ({"node": "c"}, "")]
)
def test_pods_stop_only_after_all_their_volumes_were_copied(copy, handover):
    assert step({"copy": copy}, siblings=[volume()]).spec.handover == handover
    assert step({}, siblings=[volume(copy=copy)]).spec.handover == handover


@cases(
    "changes, role",
    {
        "final copy": (FINAL, "Primary"),
        "copy of running pods": ({"handover": "2"}, "Standby"),
        "copy of an earlier handover": (FINAL | {"handover": "3"}, "Standby"),
        "handover has not begun": ({}, "Standby"),
    },
)
def test_target_takes_over_only_after_the_final_copy_of_all_volumes(changes, role):
    assert roles_in(step(changes, siblings=[volume(**FINAL)]).spec)["b"] == role
    assert roles_in(step(FINAL, siblings=[volume(**changes)]).spec)["b"] == role


@cases(
    "changes, fields, message",
    {
        "primary is offline": ({}, {"a": OFFLINE}, "node a became unavailable"),
        "data is missing": ({"reports": {"a": {"state": "Missing"}}}, {}, "data is missing"),
        "restore is incomplete": ({"reports": {"a": {"missedBackup": "1"}}}, {}, "different moments"),
        "restore of another volume is incomplete": (
            {},
            {"siblings": [volume(reports={"a": {"missedBackup": "1"}})]},
            "different moments",
        ),
        "other volume moves elsewhere": (
            {},
            {"siblings": [volume(transition=replace(MOVE, to_node="c"))]},
            "cannot move",
        ),
    },
)
def test_move_that_cannot_finish_lets_the_pods_run_again(changes, fields, message):
    planned = step(FINAL | changes, **fields)
    assert message in planned.result.message
    assert planned.spec == volume().spec


@pytest.mark.parametrize(
    ("report", "is_committed"), [({}, True), ({"state": "Pending"}, False), ({"epoch": 4}, False)]
)
def test_pods_follow_only_after_the_target_has_confirmed_the_data(report, is_committed):
    planned = step(SWITCHED | {"reports": {"b": report}}, pods=[pod()], persistent=persistent_volume())
    assert (planned.spec.source is None, planned.persistent, planned.evict) == (is_committed, None, ())


def test_committed_move_is_never_reverted():
    assert step(SWITCHED | {"source": None}, b=OFFLINE).result.state == "Succeeded"


def test_reverted_move_starts_another_epoch_with_exactly_the_earlier_data():
    waiting = SWITCHED | {"reports": {"b": {"state": "Pending"}}}
    spec = step(waiting, b=OFFLINE).spec
    assert (spec.epoch, spec.source) == (20, VolumeSource(type="Existing", epoch=4))
    assert step(waiting, a=OFFLINE, b=WRITTEN_OFF).result.state == "Running"
    again = switch(state(replace(volume(), spec=spec)), MOVE, source=VolumeSource(type="Standby"))
    assert again.transition.from_epoch == 4


def test_only_pods_on_other_nodes_are_evicted():
    assert stranded_pods(state(pods=[pod("a"), pod(""), pod("b"), pod("b", is_deleted=True)])) == [pod("b")]


@pytest.mark.parametrize(
    ("request_id", "target", "outcome"),
    [("move", OFFLINE, "Running"), ("move", WRITTEN_OFF, "Failed"), ("other", {}, "Failed")],
)
def test_promotion_waits_for_the_only_good_data_until_the_owner_gives_up(request_id, target, outcome):
    transition = replace(MOVE, action="UseStandby", is_requested=True)
    current = volume(
        transition=transition,
        request={"id": request_id, "action": "UseStandby"},
        reports={"b": {"state": "Pending"}},
        **SWITCHED,
    )
    assert plan_transition(state(current, b=target), transition).result.state == outcome


@pytest.mark.parametrize("error", ["", "failed"])
def test_failing_step_is_checked_again_until_its_time_limit(error):
    assert depends_on_time(
        state(volume(transition=MOVE, copy={"error": error}), same_pods_seconds=600)
    ) is bool(error)


@cases(
    "target, is_suggested",
    {
        "written off": (WRITTEN_OFF, True),
        "may return": (OFFLINE, False),
    },
)
def test_older_data_is_suggested_only_if_the_target_will_not_return(target, is_suggested):
    planned = step(SWITCHED | {"reports": {"b": {"state": "Pending"}}}, a=OFFLINE, b=target)
    assert ("restore a backup" in planned.message) is is_suggested


def test_move_does_not_count_as_a_restore_when_a_backup_is_selected():
    assert step(SWITCHED | {"source": None}).spec.restored_at == ""


@pytest.mark.parametrize(("action", "released"), [("Move", ()), ("Failover", ()), ("UseStandby", ("boot",))])
def test_switch_releases_a_promise_only_if_the_owner_abandons_the_data(action, released):
    found = state(volume(reports={"b": {"promise": "boot"}}))
    spec = switch(found, replace(MOVE, action=action), source=VolumeSource(type="Standby"))
    assert spec.released_promises == released


@cases(
    "changes, sibling, primary, is_committed",
    {
        "move does not wait": ({}, {}, "b", True),
        "approved failover waits": ({"action": "Failover", "is_approved": True}, {}, "b", False),
        "canceled while waiting": ({"action": "UseStandby", "is_requested": True}, {}, "a", False),
        "canceled after the other has committed": (
            {"action": "UseStandby", "is_requested": True},
            SWITCHED | {"source": None},
            "b",
            True,
        ),
    },
)
def test_volumes_that_leave_an_online_primary_stay_together(changes, sibling, primary, is_committed):
    transition = replace(MOVE, **changes)
    found = state(volume(transition=transition, **SWITCHED), siblings=[volume(**sibling)])
    spec = plan_transition(found, transition).spec
    assert (roles_in(spec)[primary], spec.source is None) == ("Primary", is_committed)


@cases(
    "changes, is_stopped",
    {
        "restore": ({"action": "Restore"}, True),
        "import": ({"action": "Import"}, True),
        "restore in place": ({"action": "Restore", "from_node": "b"}, False),
        "node already has the copy": ({"action": "Failover"}, False),
    },
)
def test_new_primary_that_becomes_forbidden_receives_no_more_data(changes, is_stopped):
    transition = replace(MOVE, **changes)
    current = volume(transition=transition, reports={"b": {"state": "Pending"}}, **SWITCHED)
    allowed = plan_transition(state(current, pods=[pod()]), transition)
    assert (allowed.result.state, allowed.message) == ("Running", "")
    result = plan_transition(state(current, pods=[pod(nodeSelector={"usb": "yes"})]), transition).result
    assert (result.state == "Failed", "selector" in result.message) == (is_stopped, is_stopped)


@pytest.mark.parametrize(("origin", "has_warning"), [("a", False), ("b", True)])
def test_canceled_restore_in_place_warns_that_the_data_may_have_been_replaced(origin, has_warning):
    transition = replace(MOVE, action="Restore", from_node=origin, is_requested=True)
    current = volume(transition=transition, reports={"b": {"state": "Pending"}}, **SWITCHED)
    result = plan_transition(state(current), transition).result
    assert (result.state, "keeps that data" in result.message) == ("Failed", has_warning)


@cases(
    "changes, pods, is_refused",
    {
        "one pod runs": ({}, [pod(), pod(phase="Pending")], True),
        "pod was evicted": ({}, [pod(is_deleted=True)], False),
        "pod was already stopped": (FINAL, [pod()], False),
    },
)
def test_missing_image_prevents_only_a_move_that_would_stop_a_working_pod(changes, pods, is_refused):
    result = step(changes | {"reports": {"b": {"imageError": "The pull failed."}}}, pods=pods).result
    assert (result.state == "Failed", "The pull failed." in result.message) == (is_refused, is_refused)


def test_reverted_failover_records_no_failure_that_would_revert_the_next_one():
    transition = replace(MOVE, id="", action="Failover")
    current = volume(transition=transition, reports={"b": {"state": "Pending"}}, **SWITCHED)
    planned = plan_transition(state(current, b=OFFLINE), transition)
    assert (roles_in(planned.spec)["a"], planned.result) == ("Primary", None)
