"""Tests the limits of an automatic failover, and that the volumes of a pod stay together."""

import pytest
from msgspec.structs import replace

from edgekube.api.edge.local_volumes import VolumeSource, VolumeTransition, VolumeUser
from edgekube.server.controllers.volumes.local_volumes.failover import (
    nodes_with_copies,
    plan_failover,
    promote,
)
from edgekube.server.controllers.volumes.local_volumes.transitions import plan_transition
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

FAILOVER = {"action": "Failover", "fromNode": "a", "toNode": "b"}
PROMOTED = {"roles": {"a": "Retired", "b": "Primary"}, "source": {"type": "Standby"}, "transition": FAILOVER}
FENCED = {"fencing": {"leaseSeconds": 30}}
FAILED = {"copy": {"error": "The disk is full."}}
DAMAGED = {"reports": {"b": {"isDamaged": True}}}


def aged(seconds):
    """Return the fields for a copy that had this age when the primary went offline, 100 seconds ago."""
    return {"copy_ages": lambda _: {"b": seconds + 100}, "offline_seconds": 100}


@pytest.mark.parametrize("primary", [OFFLINE, WRITTEN_OFF], ids=["fenced", "tainted"])
@cases(
    "changes, fields, reason",
    {
        "at the default limit": ({}, aged(240), ""),
        "beyond the default limit": ({"copy": {"isCurrent": True}}, aged(241), "the limit is 270 seconds"),
        "at the owner's limit": ({"maxCopyAgeSeconds": 60}, aged(30), ""),
        "writes during the lease count": ({"maxCopyAgeSeconds": 60}, aged(31), "the limit is 60 seconds"),
        "failed copy": (FAILED, aged(1), "has failed: The disk is full"),
        "damaged copy": (DAMAGED, aged(1), "cannot read a part"),
        "other copy is damaged": ({}, {"siblings": [volume(**FENCED, **DAMAGED)]}, "cannot read a part"),
        "not confirmed since a restart": (
            {"copy": {"isCurrent": True}},
            {"copy_ages": lambda _: {}},
            "may have been up to 10 minutes old",
        ),
        "clock was set back": (
            {"copy": {"time": "2030-01-01T00:00:00Z"}},
            {"copy_ages": lambda _: {}},
            "unknown age",
        ),
        "other copy is good": ({}, {"siblings": [volume(**FENCED)]}, ""),
        "other copy has failed": ({}, {"siblings": [volume(**FENCED, **FAILED)]}, "has failed"),
        "other copy is too old": ({}, {"siblings": [volume(**FENCED, maxCopyAgeSeconds=10)]}, "the limit"),
        "other volume has no copy": (
            {},
            {"siblings": [volume(copies=1, roles={"b": "Deleted"})]},
            "no usable copy",
        ),
        "other volume is ephemeral": (
            {},
            {"siblings": [volume(isEphemeral=True, roles={"b": "Deleted"})]},
            "",
        ),
        "other volume is elsewhere": (
            {},
            {"siblings": [volume(roles={"a": "Retired", "c": "Primary"})]},
            "is on c",
        ),
        "other volume is being restored": (
            FAILED,
            {"siblings": [volume(**PROMOTED | {"transition": FAILOVER | {"action": "Restore"}})]},
            "has failed",
        ),
        "other volume has lost another node": (
            FAILED,
            {"siblings": [volume(**PROMOTED | {"transition": FAILOVER | {"fromNode": "c"}})]},
            "has failed",
        ),
        "owner has decided for the other volume": (
            FAILED,
            {"siblings": [volume(**PROMOTED | {"transition": FAILOVER | {"action": "UseStandby"}})]},
            "",
        ),
    },
)
def test_owner_decides_unless_all_copies_are_recent_and_good(primary, changes, fields, reason):
    planned = plan_failover(
        state(volume(**FENCED, **changes), a=primary, pods=[pod("")], lease_age_seconds=30, **fields)
    )
    assert (planned.spec.transition is None, planned.needs_decision) == (bool(reason), bool(reason))
    assert reason in planned.message


def test_intact_copy_is_preferred_and_a_damaged_one_is_reported_as_a_loss():
    assert nodes_with_copies(state(volume(roles={"c": "Standby"}), a=WRITTEN_OFF)) == ["b", "c"]
    found = state(volume(roles={"c": "Standby"}, **DAMAGED), a=WRITTEN_OFF)
    assert nodes_with_copies(found) == ["c", "b"]
    transition = VolumeTransition(action="UseStandby", from_node="a", to_node="b")
    assert "The copy is damaged" in promote(found, transition).event.message


@pytest.mark.parametrize("replacements", [[], [pod("")]], ids=["not replaced", "replaced"])
def test_fenced_volume_fails_over_only_for_a_pod_that_waits_for_it(replacements):
    pods = [pod("a", is_deleted=True), *replacements]
    planned = plan_failover(state(volume(**FENCED), a=OFFLINE, pods=pods, lease_age_seconds=30))
    assert bool(planned.spec.transition) is bool(replacements)
    assert ("no pod that could run" in planned.message) is not bool(replacements)


def test_loss_counts_from_the_last_confirmation_until_the_failover():
    found = state(volume(copy={"isCurrent": True}), a=WRITTEN_OFF, **aged(130))
    assert "Up to 4 minutes" in plan_failover(found).event.message


@cases(
    "sibling, fields, primary, is_committed",
    {
        "both have the data": (PROMOTED, {}, "b", True),
        "other has not begun": ({}, {}, "b", False),
        "other is being promoted": (PROMOTED | {"reports": {"b": {"state": "Pending"}}}, {}, "b", False),
        "other was reverted": ({"epoch": 6}, {}, "a", False),
        "other is elsewhere": ({"roles": {"a": "Retired", "c": "Primary"}}, {}, "a", False),
        "other no longer has copies": ({"copies": 1}, {}, "a", False),
        "other was already there": (
            {"roles": PROMOTED["roles"], "reports": {"b": {"state": "Missing"}}},
            {},
            "b",
            True,
        ),
        "other never begins": ({}, {"same_primary_seconds": 60}, "a", False),
        "old node has returned": ({}, {"a": {}}, "a", False),
    },
)
def test_failover_is_committed_for_all_volumes_of_a_pod_or_for_none(sibling, fields, primary, is_committed):
    found = state(volume(**PROMOTED), siblings=[volume(**sibling)], **{"a": WRITTEN_OFF} | fields)
    spec = plan_transition(found, found.spec.transition).spec
    assert (roles_in(spec)[primary], spec.source is None) == ("Primary", is_committed)


@pytest.mark.parametrize("is_unfenced", [False, True])
def test_failover_needs_proof_for_the_pods_of_all_volumes(is_unfenced):
    other = volume(fencing={"leaseSeconds": 30, "hasUnfencedPods": is_unfenced})
    planned = plan_failover(
        state(volume(**FENCED), a=OFFLINE, pods=[pod("")], lease_age_seconds=30, siblings=[other])
    )
    assert (planned.spec.transition is None) is is_unfenced
    assert ("may still be running" in planned.message) is is_unfenced


@pytest.mark.parametrize(("labels", "role"), [({"usb": "yes"}, "Primary"), ({}, "Standby")])
def test_failover_respects_the_recorded_pods_of_the_other_volumes(labels, role):
    user = VolumeUser(workload="CronJob/report", node_selector={"usb": "yes"})
    other = replace(volume(), status=replace(volume().status, users=(user,)))
    planned = plan_failover(state(a=WRITTEN_OFF, b={"labels": labels}, siblings=[other]))
    assert roles_in(planned.spec)["b"] == role
    assert labels or "no usable copy" in planned.message


@cases(
    "report, pods, reason",
    {
        "no pod is waiting": ({}, [], ""),
        "incomplete copy": ({"state": "Pending"}, [], "no Ready node reports a complete copy"),
        "forbidden node": ({}, [pod("", nodeSelector={"usb": "yes"})], "cannot run the pod"),
    },
)
def test_volume_joins_a_failover_only_with_a_complete_copy_on_an_allowed_node(report, pods, reason):
    current = volume(reports={"b": report}, **FENCED)
    planned = plan_failover(
        state(current, a=OFFLINE, pods=pods, lease_age_seconds=30, siblings=[volume(**PROMOTED)])
    )
    assert (planned.spec.transition is None, planned.needs_decision) == (bool(reason), False)
    assert reason in planned.message


def test_copy_of_a_reverted_failover_is_offered_to_the_owner_without_older_data():
    current = volume(
        roles={"c": "Standby"},
        source={"type": "Existing", "epoch": 3, "promotedOn": "c"},
        reports={
            "b": {"state": "Pending", "hasCopy": True},
            "c": {"state": "Pending", "setAsidePaths": ["/1"]},
        },
    )
    found = state(current, a=WRITTEN_OFF)
    assert plan_failover(found).needs_decision
    assert nodes_with_copies(found) == ["c", "b"]
    transition = VolumeTransition(action="UseStandby", from_node="a", to_node="c")
    assert promote(found, transition).spec.source == VolumeSource(type="Existing", epoch=4)


@cases(
    "reports, fields, names",
    {
        "newer data": ({"c": {"state": "Pending", "epoch": 6}}, {}, ["c", "b"]),
        "pods cannot run on one": ({}, {"b": {"unschedulable": True}}, ["c", "b"]),
        "other volume is on one": (
            {},
            {"siblings": [volume(roles={"a": "Retired", "c": "Primary"})]},
            ["c", "b"],
        ),
        "primary has only a copy": ({"a": {"state": "Missing", "hasCopy": True}}, {}, ["b", "c", "a"]),
        "primary has data and a copy": ({"a": {"hasCopy": True}}, {}, ["b", "c"]),
        "primary has nothing": ({"a": {"state": "Missing"}}, {}, ["b", "c"]),
    },
)
def test_copies_are_listed_with_the_most_useful_one_first(reports, fields, names):
    assert nodes_with_copies(state(volume(roles={"c": "Standby"}, reports=reports), **fields)) == names


@cases(
    "report, fields, text",
    {
        "confirmed": ({}, {}, "Up to 10 minutes"),
        "copy of an earlier epoch": ({"state": "Pending", "hasCopy": True}, {}, "age of the copy is unknown"),
        "server has restarted": ({}, {"copy_ages": lambda _: {}}, f"All changes since {TIME}"),
    },
)
def test_loss_has_an_upper_limit_only_for_a_confirmed_copy(report, fields, text):
    found = state(volume(reports={"b": report}), a=WRITTEN_OFF, **fields)
    message = promote(found, VolumeTransition(action="UseStandby", from_node="a", to_node="b")).event.message
    assert text in message
    assert "damaged" not in message


def test_loss_is_not_counted_from_a_time_in_the_future():
    found = state(volume(copy={"time": "2030-01-01T00:00:00Z"}), a=WRITTEN_OFF, copy_ages=lambda _: {})
    transition = VolumeTransition(action="UseStandby", from_node="a", to_node="b")
    assert "All changes since it was made" in promote(found, transition).event.message
