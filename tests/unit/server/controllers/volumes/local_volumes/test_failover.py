"""Tests the limits of an automatic failover, and that the volumes of a pod stay together."""

import pytest

from edgekube.api.edge.local_volumes import VolumeTransition
from edgekube.server.controllers.volumes.local_volumes.failover import (
    nodes_with_copies,
    plan_failover,
    promote,
)
from edgekube.server.controllers.volumes.local_volumes.transitions import plan_transition
from tests.support.controllers.local_volumes import (
    OFFLINE,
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
        "other never begins": ({}, {"same_primary_seconds": 60}, "a", False),
        "old node has returned": ({}, {"a": {}}, "a", False),
    },
)
def test_failover_is_committed_for_all_volumes_of_a_pod_or_for_none(sibling, fields, primary, is_committed):
    found = state(volume(**PROMOTED), siblings=[volume(**sibling)], **{"a": WRITTEN_OFF} | fields)
    spec = plan_transition(found, found.spec.transition).spec
    assert (roles_in(spec)[primary], spec.source is None) == ("Primary", is_committed)
