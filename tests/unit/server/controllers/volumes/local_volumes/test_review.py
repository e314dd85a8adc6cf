"""Tests each history that a volume can have between a snapshot and its restore.

The snapshot records version 5 with the primary a and the standby b.
"""

import pytest
from msgspec.structs import replace

from edgekube.api.edge.volume_inventories import HeldData, Holding
from edgekube.server.controllers.volumes.inventories import DiskReports
from edgekube.server.controllers.volumes.local_volumes.plan import plan
from edgekube.server.controllers.volumes.local_volumes.review import with_review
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

PATH = "/ssd/pvc-1_shop_db"
USE_B = {"id": "use", "action": "UseData", "node": "b"}


def live(epoch, peers=""):
    return HeldData(path=PATH, epoch=epoch, is_live=True, peers=tuple(peers))


def copy(epoch):
    return HeldData(path=PATH, copy_epoch=epoch)


def set_aside(epoch):
    return HeldData(path=PATH, epoch=epoch)


def planned(held, *, awaited="", disks=(), nodes=(), **spec):
    reports = DiskReports(
        held=[Holding(*each) for each in held.items()], awaited=frozenset(awaited), **dict(disks)
    )
    return plan(
        state(volume(**{"review": {}} | spec), persistent=persistent_volume(), disks=reports, **dict(nodes))
    )


AGREEING = {"a": live(5, "b"), "b": copy(5)}
LATER_CLAIM = Holding("c", HeldData(path="/ssd/pvc-2_shop_db", epoch=1, is_live=True))
OTHER_NAMESPACE = replace(live(9), path="/ssd/pvc-1_other_db")
LOST_STORE = {"awaited": "c", "disks": {"unknown": frozenset("c")}}
NO_RECORD = {"review": {"isStoreLost": True}}
STANDBY_GONE = {"awaited": "b", "nodes": {"b": WRITTEN_OFF}}
PROMOTED_SIBLING = {"siblings": [volume()], "sibling_data": [Holding("b", live(9))]}
HISTORIES = {
    "store is lost, and all have reported": (AGREEING, NO_RECORD, None),
    "standby is wiped": ({"a": live(5, "b")}, {}, None),
    "store is lost and standby is wiped": ({"a": live(5, "b")}, NO_RECORD, "Conflict"),
    "store and standby are lost": (AGREEING, NO_RECORD | STANDBY_GONE, "Conflict"),
    "takeover from the standby": (
        AGREEING,
        STANDBY_GONE | {"review": {"isStoreLost": True, "formerServer": "b"}},
        None,
    ),
    "only the sibling has failed over": (AGREEING, {"nodes": PROMOTED_SIBLING}, "Conflict"),
    "owner has rejected that failover": (
        AGREEING,
        {"nodes": PROMOTED_SIBLING | {"siblings": [volume(epoch=10)]}},
        None,
    ),
    "unchanged": (AGREEING, {}, None),
    "another shop is offline": (AGREEING, {"awaited": "c"}, None),
    "store is lost": (AGREEING, LOST_STORE, "Unreachable"),
    "store is lost, but the pod may not run there": (
        AGREEING,
        LOST_STORE | {"nodes": {"pods": [pod(nodeSelector={"shop": "1"})]}},
        None,
    ),
    "nodes are reconnecting": (AGREEING, {"disks": {"is_collecting": True}}, ""),
    "deleted": ({}, {}, None),
    "restored in place": ({"a": live(9), "b": copy(9)}, {"review": {"epoch": 9}}, None),
    "standby replaced": ({"a": live(5, "c"), "c": copy(5)}, {}, None),
    "standby replaced and primary lost": ({"b": copy(5), "c": copy(5)}, {}, "Conflict"),
    "moved": ({"c": live(9)}, {}, "Conflict"),
    "failed over": ({"a": live(5), "b": live(9)}, {}, "Conflict"),
    "only a copy is newer": ({"a": live(5), "b": copy(9)}, {}, "Conflict"),
    "epoch repeated": ({"a": live(5), "b": live(5)}, {}, "Conflict"),
    "primary forges its epoch": ({"a": live(99), "b": live(9)}, {}, "Conflict"),
    "newest holder was removed": (AGREEING, {"review": {"epoch": 9}}, "Conflict"),
    "claim created again": (AGREEING, {"disks": {"forgotten": [LATER_CLAIM]}}, "Conflict"),
    "standby is offline": (AGREEING, {"awaited": "b"}, "Unreachable"),
    "primary is written off": (AGREEING, {"awaited": "a", "nodes": {"a": WRITTEN_OFF}}, None),
    "later standby is offline": ({"a": live(5, "c")}, {"awaited": "c"}, "Unreachable"),
    "standby joined later": ({"a": live(5, "d")}, {}, "Unreachable"),
    "standby passed it on": ({"a": live(5, "b")}, {"awaited": "c"}, "Unreachable"),
    "replaced store names a node": (AGREEING, {"awaited": "c", "review": {"nodes": ["c"]}}, "Unreachable"),
    "named node is written off": (
        AGREEING,
        {"awaited": "c", "review": {"nodes": ["c"]}, "nodes": {"c": WRITTEN_OFF}},
        None,
    ),
    "standby was removed": (AGREEING, {"roles": {"d": "Standby"}}, None),
    "node without a role names a peer": (AGREEING | {"c": live(4, "d")}, {}, None),
    "primary names no peer": ({"a": live(5)}, {"awaited": "c"}, None),
    "directory of another namespace": (AGREEING | {"c": OTHER_NAMESPACE}, {}, None),
    "store is lost and primary is wiped": ({"b": copy(5)}, NO_RECORD, None),
    "data without a version": (AGREEING | {"c": live(0)}, {}, "Conflict"),
    "primary has set its later data aside": ({"a": set_aside(9), "b": copy(9)}, {}, "Conflict"),
    "standby replaced and primary outdated": ({"a": live(4), "c": copy(5)}, {}, "Conflict"),
    "newer copy and primary lost": ({"b": copy(9)}, {}, "Conflict"),
    "older copy and primary lost": ({"b": copy(5), "c": copy(4)}, {}, None),
    "unmounted": ({"a": live(5), "b": HeldData(path=PATH, is_unreadable=True)}, {}, "Unreachable"),
    "truncated": ({"a": live(5)}, {"disks": {"truncated": frozenset("b")}}, "Unreachable"),
}


@pytest.mark.parametrize(("held", "options", "finding"), HISTORIES.values(), ids=HISTORIES)
def test_review_ends_only_if_all_holders_agree_and_never_selects_data(held, options, finding):
    spec = planned(held, **options).spec
    assert (spec.review and spec.review.finding, roles_in(spec)["a"], spec.epoch) == (finding, "Primary", 5)


@pytest.mark.parametrize(("peers", "role"), [("bc", "Retired"), ("b", None)])
def test_node_gets_no_role_through_its_own_report(peers, role):
    assert roles_in(planned(AGREEING | {"a": live(5, peers), "c": copy(5)}).spec).get("c") == role


def test_transition_that_has_completed_since_the_snapshot_is_committed():
    assert planned(AGREEING, source={"type": "Backup"}).spec.source is None
    assert planned({"a": live(4)}, source={"type": "Backup"}).spec.source
    assert planned({"a": set_aside(5)}, source={"type": "Backup"}).spec.source


@pytest.mark.parametrize(
    ("data", "source"),
    [
        (live(900), "Existing"),
        (copy(900), "Standby"),
        (replace(live(900), copy_epoch=900), "Existing"),
        (replace(set_aside(900), copy_epoch=5), "Existing"),
    ],
)
def test_selected_data_gets_a_new_epoch_after_the_recorded_primary_has_stopped(data, source):
    held = {"a": live(5), "b": data}
    assert "may still be running" in planned(held, request=USE_B, nodes={"a": OFFLINE}).result.message
    stopping = planned(held, request=USE_B).spec
    assert (stopping.handover, stopping.epoch) == ("use", 5)
    spec = planned(held, request=USE_B, handover="use", reports={"a": {"handover": "use"}}).spec
    assert (spec.review, spec.epoch, spec.source.type, spec.transition.from_node) == (None, 901, source, "b")
    assert roles_in(spec) == {"a": "Retired", "b": "Primary"}


def test_backup_is_restored_during_a_review_only_if_there_is_no_data_to_select():
    request = {"id": "restore", "action": "Restore"}
    assert "use-data" in planned({"b": live(9)}, request=request).result.message
    spec = planned({}, awaited="b", request=request).spec
    assert (spec.review, spec.source.type) == (None, "Backup")


@pytest.mark.parametrize(("action", "held"), [("UseData", AGREEING), ("Restore", {}), ("StartEmpty", {})])
def test_override_needs_a_proof_that_a_later_primary_is_off(action, held):
    options = {"request": {"id": "1", "action": action, "node": "a"}, "awaited": "bc"}
    held = held | {"c": live(9)}
    refused = planned(held, nodes={"c": OFFLINE}, **options)
    assert "Node c is not Ready, but its pods may still be running" in refused.result.message
    assert refused.spec.epoch == 5
    assert planned(held, nodes={"c": WRITTEN_OFF}, **options).spec.epoch > 9


def test_copy_that_matches_a_promoted_sibling_is_suggested():
    assert planned(AGREEING, nodes=PROMOTED_SIBLING).spec.review.suggested_node == "b"


@pytest.mark.parametrize("backup", ["", "ab12"])
def test_selection_skips_only_a_restore_that_was_reported_as_missed(backup):
    spec = planned(
        AGREEING, review=None, request=USE_B | {"node": "a"}, reports={"a": {"missedBackup": backup}}
    ).spec
    assert spec.source.skips_restore is bool(backup)


@pytest.mark.parametrize(
    "other", [Holding("c", set_aside(10)), Holding("c", replace(LATER_CLAIM.data, epoch=10))]
)
def test_other_data_does_not_hide_the_failover_of_a_sibling(other):
    fields = PROMOTED_SIBLING | {"sibling_data": [other, Holding("b", live(9))]}
    assert planned(AGREEING, nodes=fields).spec.review.suggested_node == "b"


def test_outdated_copy_is_not_suggested_because_of_a_sibling():
    assert planned(AGREEING | {"b": copy(4)}, nodes=PROMOTED_SIBLING).spec.review is None


def test_review_names_the_unreachable_node_and_suggests_no_incomplete_copy():
    waiting = planned({"b": copy(0)}, awaited="a")
    assert "The data on a is unknown" in waiting.message
    assert waiting.spec.review.suggested_node == ""


@cases(
    "disks, has_review, selected",
    {
        "no data": ({}, False, None),
        "data on the primary": ({"held": [Holding("a", live(5))]}, False, None),
        "data on another node too": ({"held": [Holding("b", live(9)), Holding("a", live(5))]}, True, None),
        "nodes are reconnecting": ({"is_collecting": True}, True, None),
        "owner has selected its data": ({"selected": Holding("b", live(9))}, True, "b"),
        "owner has selected another volume": ({"selected": LATER_CLAIM}, False, None),
    },
)
def test_new_volume_is_reviewed_if_its_data_may_be_elsewhere(disks, has_review, selected):
    spec = with_review(volume(placements=volume().spec.placements[:1]), DiskReports(**disks)).spec
    assert (spec.review is not None, spec.request and spec.request.node) == (has_review, selected)


@cases(
    "held, options, reason",
    {
        "no data": ({}, {}, "has not reported usable data"),
        "incomplete copy": ({"b": copy(0)}, {}, "has not reported usable data"),
        "another namespace": ({"b": OTHER_NAMESPACE}, {}, "has not reported usable data"),
        "report from before the restore": (AGREEING, {"awaited": "b"}, "has not reported usable data"),
        "offline": (AGREEING, {"nodes": {"b": OFFLINE}}, "is not Ready"),
        "forbidden": (AGREEING, {"nodes": {"pods": [pod(nodeSelector={"shop": "1"})]}}, "cannot run the pod"),
    },
)
def test_unsuitable_selection_is_refused_before_it_stops_the_pods(held, options, reason):
    assert planned(AGREEING, request=USE_B).spec.handover == "use"
    refused = planned(held, request=USE_B, **options)
    assert (refused.result.state, refused.spec.handover, refused.spec.epoch) == ("Failed", "", 5)
    assert f"Node b {reason}" in refused.result.message


@cases(
    "data, options, is_refused",
    {
        "connected": (live(9), {}, False),
        "offline since its report": (live(9), {"nodes": {"c": OFFLINE}}, True),
        "Ready only in the snapshot": (live(9), {"awaited": "c"}, True),
        "earlier primary": (live(4), {"nodes": {"c": OFFLINE}}, False),
        "data is set aside": (set_aside(9), {"nodes": {"c": OFFLINE}}, False),
    },
)
def test_only_a_possible_second_writer_prevents_a_selection(data, options, is_refused):
    step = planned(AGREEING | {"c": data}, request=USE_B | {"node": "a"}, **options)
    assert (step.spec.epoch == 5) is is_refused
    assert ("may still be running" in step.result.message) is is_refused


def test_selection_accepts_the_expired_lease_of_the_recorded_primary():
    fields = {"a": OFFLINE, "lease_age_seconds": 100}
    spec = planned(AGREEING, request=USE_B, fencing={"leaseSeconds": 100}, nodes=fields).spec
    assert roles_in(spec)["b"] == "Primary"


def test_selection_starts_only_once_and_can_be_canceled():
    disks = DiskReports(held=[Holding("a", live(5))])

    def step(spec):
        return plan(state(replace(volume(), spec=spec), persistent=persistent_volume(), disks=disks))

    started = step(volume(request=USE_B | {"node": "a"}).spec).spec
    assert step(started).spec == started
    assert "the request was canceled" in step(replace(started, request=None)).result.message


def test_refused_request_is_removed_and_does_not_run_later():
    current = volume(review={}, request=USE_B, handover="use")
    current = replace(current, status=replace(current.status, result=planned({}, request=USE_B).result))
    disks = DiskReports(held=[Holding("b", copy(5))])
    spec = plan(state(current, persistent=persistent_volume(), disks=disks)).spec
    assert spec == volume(review={}).spec


def test_request_waits_for_the_reports_of_the_nodes():
    request = {"id": "empty", "action": "StartEmpty"}
    waiting = planned({}, request=request, disks={"is_collecting": True})
    assert (waiting.spec, waiting.result) == (volume(review={}, request=request).spec, None)
    confirmed = planned(AGREEING, request=request)
    assert (confirmed.spec, confirmed.result) == (volume(request=request).spec, None)


@pytest.mark.parametrize("action", ["Move", "UseStandby"])
def test_request_that_relies_on_the_record_is_refused_during_a_review(action):
    refused = planned({}, awaited="b", request=USE_B | {"action": action})
    assert "use-data" in refused.result.message
