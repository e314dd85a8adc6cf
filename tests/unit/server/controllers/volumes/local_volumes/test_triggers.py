"""Tests which node takes a volume over, and which loss is reported."""

import pytest
from msgspec.structs import replace

from edgekube.api.edge.local_volumes import RequestResult, VolumeRequest
from edgekube.api.types import core_v1
from edgekube.server.controllers.volumes.local_volumes.failover import plan_failover
from edgekube.server.controllers.volumes.local_volumes.triggers import (
    follow_sibling,
    join_promotion,
    plan_drain,
    plan_request,
    promotion_to_join,
)
from tests.support.controllers.local_volumes import (
    OFFLINE,
    TIME,
    WRITTEN_OFF,
    pod,
    roles_in,
    state,
    volume,
)
from tests.support.tables import cases

CORDONED = {"unschedulable": True}
TWO_STANDBYS = {
    "roles": {"c": "Standby"},
    "reports": {"a": {"standbys": [{"node": name, "time": TIME} for name in "bc"]}},
}
NEWER_ON_C = {"a": {"standbys": [{"node": "b", "time": TIME}, {"node": "c", "time": "2026-01-01T00:05:00Z"}]}}
MOVE = {"id": "move", "action": "Move", "fromNode": "a", "toNode": "b"}


def target(planned):
    return planned and planned.spec.transition and planned.spec.transition.to_node


@cases(
    "changes, fields, expected",
    {
        "complete copy": ({}, {}, "b"),
        "incomplete copy": ({"reports": {"b": {"state": "Pending", "hasCopy": True}}}, {}, None),
        "report of an earlier epoch": ({"reports": {"b": {"epoch": 4}}}, {}, None),
        "retired": ({"roles": {"b": "Retired"}}, {}, None),
        "offline": ({}, {"b": OFFLINE}, None),
        "cordoned": ({}, {"b": CORDONED}, None),
        "pod cannot run there": ({}, {"pods": [pod("", nodeSelector={"usb": "yes"})]}, None),
        "one other volume is not there": ({}, {"siblings": [volume(), volume(roles={"b": "Retired"})]}, None),
        "newest copy": (TWO_STANDBYS | {"reports": NEWER_ON_C}, {}, "c"),
        "data of a later epoch": (TWO_STANDBYS | {"reports": {"c": {"epoch": 6}}}, {}, None),
        "first standby is cordoned": (TWO_STANDBYS, {"b": CORDONED}, "c"),
        "other volume has failed over": (
            TWO_STANDBYS,
            {"siblings": [volume(roles={"a": "Retired", "c": "Primary"})]},
            "c",
        ),
    },
)
def test_fenced_volume_fails_over_only_to_a_complete_copy_that_its_pod_can_use(changes, fields, expected):
    current = volume(fencing={"leaseSeconds": 30}, **changes)
    planned = plan_failover(state(current, a=OFFLINE, lease_age_seconds=30, **{"pods": [pod("")]} | fields))
    assert (target(planned), bool(planned.message)) == (expected, not expected)


@pytest.mark.parametrize(("reported", "epoch"), [(5, 20), (30, 31)])
def test_failover_starts_an_unused_epoch_and_retires_the_primary(reported, epoch):
    spec = plan_failover(state(volume(reports={"a": {"epoch": reported}}), a=WRITTEN_OFF)).spec
    assert (spec.epoch, roles_in(spec)) == (epoch, {"a": "Retired", "b": "Primary"})
    assert (spec.source.type, spec.source.epoch, spec.transition.from_epoch) == ("Standby", 6, 5)


@cases(
    "copy, text",
    {
        "rounded up": ({"time": "2026-01-01T00:00:59Z"}, "Up to 10 minutes"),
        "failed check": ({"isCurrent": True, "error": "failed"}, "Up to 10 minutes"),
        "unknown": ({"time": ""}, "age of the copy is unknown"),
        "writes while offline": ({}, "after a went offline is lost too"),
    },
)
def test_reported_loss_is_not_smaller_than_the_real_one(copy, text):
    planned = plan_request(
        state(volume(copy=copy), a=WRITTEN_OFF), VolumeRequest(id="r", action="UseStandby")
    )
    assert text in planned.event.message


@cases(
    "handover, report, expected",
    {
        "confirmed": ("r", {"handover": "r"}, "b"),
        "not requested": ("", {}, None),
        "not confirmed": ("r", {}, None),
        "confirmed for an earlier request": ("r", {"handover": "q"}, None),
        "withdrawn since": ("", {"handover": "r"}, None),
        "primary has the data": ("r", {"handover": "r", "state": "Ready"}, None),
        "primary is preparing the data": ("r", {"handover": "r", "state": "Pending"}, None),
    },
)
def test_standby_replaces_an_online_primary_only_after_a_loss_and_a_confirmed_stop(
    handover, report, expected
):
    current = volume(handover=handover, reports={"a": {"state": "Missing"} | report})
    assert target(plan_request(state(current), VolumeRequest(id="r", action="UseStandby"))) == expected


@cases(
    "role, report, named, expected",
    {
        "copy of an earlier epoch": ("Standby", {"state": "Pending", "hasCopy": True}, "", "b"),
        "no copy": ("Standby", {"state": "Pending"}, "", None),
        "data of a later epoch": ("Retired", {"state": "Pending", "epoch": 6}, "", "b"),
        "named node with earlier data": ("Retired", {"state": "SetAside", "setAsidePaths": ["/1"]}, "b", "b"),
        "no report": ("Standby", {"epoch": 4}, "b", None),
        "node is deleting its data": ("Deleted", {}, "b", None),
    },
)
def test_requested_promotion_needs_data(role, report, named, expected):
    found = state(volume(roles={"b": role}, reports={"b": report}), a=WRITTEN_OFF)
    assert target(plan_request(found, VolumeRequest(id="r", action="UseStandby", node=named))) == expected


@pytest.mark.parametrize("action", ["Move", "Restore", "StartEmpty"])
@pytest.mark.parametrize(("labels", "expected"), [({"usb": "yes"}, "c"), ({}, None)])
def test_request_cannot_name_a_node_on_which_the_pod_may_not_run(action, labels, expected):
    found = state(
        a={} if action == "Move" else WRITTEN_OFF,
        c={"labels": labels},
        pods=[pod(nodeSelector={"usb": "yes"})],
    )
    assert target(plan_request(found, VolumeRequest(id="r", action=action, node="c"))) == expected


@cases(
    "fields, expected",
    {
        "evicted": ({}, "b"),
        "one pod still runs": ({"pods": [pod(is_deleted=True), pod()]}, None),
        "no pod": ({"pods": []}, None),
        "scaled to zero": ({"pods": [], "next_pods": [pod("")]}, None),
        "not cordoned": ({"a": {}}, None),
    },
)
def test_drain_moves_a_volume_only_after_all_its_pods_were_evicted(fields, expected):
    assert target(plan_drain(state(**{"a": CORDONED, "pods": [pod(is_deleted=True)]} | fields))) == expected


@cases(
    "move, fields, expected",
    {
        "move": ({}, {}, "b"),
        "restore": ({"action": "Restore"}, {}, None),
        "from another node": ({"fromNode": "c"}, {}, None),
        "primary is offline": ({}, {"a": OFFLINE}, None),
        "target is refused": ({}, {"b": CORDONED}, None),
    },
)
def test_volume_follows_only_a_move_that_it_could_make_itself(move, fields, expected):
    assert target(follow_sibling(state(siblings=[volume(transition=MOVE | move)], **fields))) == expected


OLD_COPY = {"state": "Pending", "hasCopy": True}


@cases(
    "role, reports, fields, expected",
    {
        "current copy before an old one": ("Standby", {"b": OLD_COPY, "c": {"hasCopy": True}}, {}, "c"),
        "old copy before none": ("Standby", {"b": {"state": "Pending"}, "c": OLD_COPY}, {}, "c"),
        "standby before a retired node": ("Retired", {"b": {"hasCopy": True}, "c": OLD_COPY}, {}, "c"),
        "retired node as the last resort": ("Retired", {"b": OLD_COPY}, {"c": WRITTEN_OFF}, "b"),
    },
)
def test_request_without_a_node_selects_the_best_copy(role, reports, fields, expected):
    found = state(volume(roles={"b": role, "c": "Standby"}, reports=reports), a=WRITTEN_OFF, **fields)
    assert target(plan_request(found, VolumeRequest(id="r", action="UseStandby"))) == expected


def test_retired_node_is_not_selected_while_any_standby_may_return():
    found = state(
        volume(roles={"b": "Retired", "c": "Standby", "removed": "Standby"}), a=WRITTEN_OFF, c=OFFLINE
    )
    assert "no standby" in plan_request(found, VolumeRequest(id="r", action="UseStandby")).result.message


@pytest.mark.parametrize(
    ("action", "expected"), [("UseStandby", "b"), ("Restore", None), ("StartEmpty", None)]
)
def test_newer_data_on_a_standby_is_no_reason_to_replace_it(action, expected):
    current = volume(handover="r", reports={"a": {"handover": "r"}, "b": {"epoch": 6}})
    assert target(plan_request(state(current), VolumeRequest(id="r", action=action, node="b"))) == expected


def test_loss_on_an_online_primary_lasts_until_now():
    found = state(volume(handover="r", reports={"a": {"handover": "r", "state": "Missing"}}))
    ready = core_v1.NodeCondition(type="Ready", status="True", last_transition_time=TIME)
    found.nodes["a"] = replace(found.nodes["a"], status=core_v1.NodeStatus(conditions=(ready,)))
    assert "Up to 10 minutes" in plan_request(found, VolumeRequest(id="r", action="UseStandby")).event.message


@pytest.mark.parametrize("is_damaged", [True, False])
def test_owner_can_leave_an_online_primary_for_its_standby_only_if_its_data_is_damaged(is_damaged):
    current = volume(reports={"a": {"isDamaged": is_damaged}})
    planned = plan_request(state(current), VolumeRequest(id="1", action="UseStandby"))
    assert planned.result.state == ("Running" if is_damaged else "Failed")


def promoted(**changes):
    """Return another volume of the pod, whose copy on b the owner is promoting."""
    return volume(
        roles={"a": "Retired", "b": "Primary"}, transition=MOVE | {"action": "UseStandby"} | changes
    )


NO_COPY = {"reports": {"b": {"state": "Pending", "setAsidePaths": ["/1"]}}}


@cases(
    "changes, promotion, must_join",
    {
        "requested": ({}, {}, True),
        "approved": ({}, {"action": "Failover", "isApproved": True}, True),
        "automatic": ({}, {"action": "Failover"}, False),
        "ephemeral": ({"isEphemeral": True}, {}, False),
        "from another node": ({}, {"fromNode": "c"}, False),
        "target has no role": ({}, {"toNode": "c"}, False),
        "target is deleting its copy": ({"roles": {"b": "Deleted"}}, {}, False),
        "target has no copy": (NO_COPY, {}, False),
        "copy of a reverted promotion": (
            NO_COPY | {"source": {"type": "Existing", "promotedOn": "b"}},
            {},
            True,
        ),
        "review": ({"review": {}}, {}, False),
        "own transition": ({"transition": MOVE}, {}, False),
        "same request": ({"request": {"id": "r", "action": "UseStandby"}}, {}, True),
        "other request": ({"request": {"id": "r", "action": "Restore"}}, {}, False),
    },
)
def test_only_an_idle_volume_with_a_copy_joins_the_owners_promotion(changes, promotion, must_join):
    assert bool(promotion_to_join(state(volume(**changes), siblings=[promoted(**promotion)]))) is must_join


@cases(
    "fields, reason",
    {
        "no proof": ({"a": OFFLINE}, "may still be running"),
        "forbidden node": ({"pods": [pod(nodeSelector={"usb": "yes"})]}, "selector"),
    },
)
def test_volume_joins_a_promotion_only_if_its_own_pods_allow_it(fields, reason):
    allowed = {"a": WRITTEN_OFF, "siblings": [promoted(isRequested=True)]}
    joined = join_promotion(state(**allowed)).spec.transition
    # This volume has no request, so a requested transition would count as canceled.
    assert (joined.to_node, joined.is_requested) == ("b", False)
    planned = join_promotion(state(**allowed | fields))
    assert (target(planned), planned.result.state) == (None, "Failed")
    assert reason in planned.result.message


@pytest.mark.parametrize(("join", "action"), [(join_promotion, "UseStandby"), (follow_sibling, "Move")])
def test_volume_does_not_join_a_transition_again_after_a_failure(join, action):
    siblings = [promoted(action=action)]
    status = replace(volume().status, result=RequestResult(id="move", state="Failed"))
    assert join(state(siblings=siblings)).spec != volume().spec
    assert join(state(replace(volume(), status=status), siblings=siblings)) is None


USB = {"labels": {"usb": "yes"}}
NEEDS_USB = pod("", nodeSelector={"usb": "yes"})


@cases(
    "fields, reason",
    {
        "cordoned": ({"a": CORDONED}, ""),
        "offline": ({"a": WRITTEN_OFF}, "is not Ready"),
        "forbidden": ({"pods": [NEEDS_USB]}, "selector"),
        "forbidden but in use": ({"pods": [NEEDS_USB, pod()]}, ""),
    },
)
def test_restore_in_place_needs_a_primary_that_runs_or_may_run_the_pod(fields, reason):
    planned = plan_request(state(**fields), VolumeRequest(id="r", action="Restore", node="a"))
    assert target(planned) == (None if reason else "a")
    assert not reason or reason in planned.result.message


@pytest.mark.parametrize(
    ("report", "expected"), [({"state": "Missing"}, "c"), ({}, None), ({"epoch": 4}, None)]
)
def test_allowed_standby_replaces_a_forbidden_primary_only_after_a_loss(report, expected):
    current = volume(roles={"c": "Standby"}, handover="r", reports={"a": {"handover": "r"} | report})
    planned = plan_request(
        state(current, pods=[NEEDS_USB], c=USB), VolumeRequest(id="r", action="UseStandby")
    )
    assert target(planned) == expected
    assert expected or "has not reported a loss" in planned.result.message
