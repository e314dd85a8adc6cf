"""Tests each history that a volume can have between a snapshot and its restore.

The snapshot records version 5 with the primary a and the standby b.
"""

import pytest

from edgekube.api.edge.volume_inventories import HeldData, Holding
from edgekube.server.controllers.volumes.inventories import DiskReports
from edgekube.server.controllers.volumes.local_volumes.plan import plan
from tests.support.controllers.local_volumes import (
    OFFLINE,
    WRITTEN_OFF,
    persistent_volume,
    pod,
    roles_in,
    state,
    volume,
)

PATH = "/ssd/pvc-1_shop_db"
USE_B = {"id": "use", "action": "UseData", "node": "b"}


def live(epoch, peers=""):
    return HeldData(path=PATH, epoch=epoch, is_live=True, peers=tuple(peers))


def copy(epoch):
    return HeldData(path=PATH, copy_epoch=epoch)


def planned(held, *, awaited="", disks=(), nodes=(), **spec):
    reports = DiskReports(
        held=[Holding(*each) for each in held.items()], awaited=frozenset(awaited), **dict(disks)
    )
    return plan(
        state(volume(**{"review": {}} | spec), persistent=persistent_volume(), disks=reports, **dict(nodes))
    )


AGREEING = {"a": live(5, "b"), "b": copy(5)}
LATER_CLAIM = Holding("c", HeldData(path="/ssd/pvc-2_shop_db", epoch=1, is_live=True))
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


@pytest.mark.parametrize(("data", "source"), [(live(900), "Existing"), (copy(900), "Standby")])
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
