"""Tests that only a proof that is newer than a standby's promise, or the owner, can promote that standby."""

import dataclasses

import pytest
from msgspec.structs import replace

from edgekube.server.controllers.volumes.local_volumes.persistent_volumes import on_primary
from edgekube.server.controllers.volumes.local_volumes.plan import plan, planned_status
from edgekube.server.controllers.volumes.local_volumes.promises import promises_to_release
from edgekube.server.health.volume_plan import plan_summary
from tests.support.controllers.local_volumes import (
    OFFLINE,
    WRITTEN_OFF,
    persistent_volume,
    roles_in,
    state,
    volume,
)
from tests.support.tables import cases

PROMISED = {"b": {"promise": "boot"}}
MOVE = {"action": "Move", "fromNode": "a", "toNode": "b"}
SWITCHED = {"roles": {"a": "Retired", "b": "Primary"}, "source": {"type": "Standby"}}


def step(current, **nodes):
    before = state(current, persistent=persistent_volume(), **nodes)
    before = dataclasses.replace(before, persistent=on_primary(before) or before.persistent)
    planned = plan(before)
    return replace(current, spec=planned.spec, status=planned_status(before, planned))


@cases(
    "spec, primary, is_released",
    {
        "online": ({}, {}, True),
        "offline": ({"fencing": {"hasUnfencedPods": True}}, OFFLINE, True),
        "tainted": ({}, WRITTEN_OFF, False),
        "lease may have expired": ({"fencing": {"leaseSeconds": 30}}, OFFLINE, False),
        "lease is renewed": ({"fencing": {"leaseSeconds": 30}}, {}, True),
        "move has begun": ({"transition": MOVE}, {}, True),
        "move has stopped the pods": ({"transition": MOVE, "handover": "7"}, {}, False),
        "move has switched": ({"transition": MOVE, **SWITCHED}, {}, False),
    },
)
def test_promise_is_released_only_while_no_older_proof_can_exist(spec, primary, is_released):
    released = promises_to_release(state(volume(reports=PROMISED, **spec), a=primary))
    assert released == (("boot",) if is_released else ())


def test_release_is_removed_after_the_node_has_deleted_its_promise():
    assert step(volume(releasedPromises=["boot"])).spec.released_promises == ()


def test_taint_after_the_promise_causes_a_failover():
    spec = step(step(volume(reports=PROMISED, maxCopyAgeSeconds=3600), a=OFFLINE), a=WRITTEN_OFF).spec
    assert (roles_in(spec)["b"], spec.released_promises) == ("Primary", ("boot",))


def test_taint_before_the_promise_needs_the_owner():
    current = volume(reports=PROMISED, maxCopyAgeSeconds=3600)
    assert step(current, a=WRITTEN_OFF).spec == current.spec
    spec = step(volume(reports=PROMISED, request={"id": "r", "action": "UseStandby"}), a=WRITTEN_OFF).spec
    assert (roles_in(spec)["b"], spec.released_promises) == ("Primary", ("boot",))


@pytest.mark.parametrize("action", ["Failover", "Move", "UseStandby", "Restore"])
@pytest.mark.parametrize(("released", "primary"), [([], "a"), (["boot"], "b")])
def test_switch_is_reverted_if_it_was_decided_without_the_promise(action, released, primary):
    current = volume(
        reports={"b": {"promise": "boot", "state": "Pending"}},
        transition=MOVE | {"action": action},
        releasedPromises=released,
        **SWITCHED,
    )
    assert roles_in(step(current, a=WRITTEN_OFF).spec)[primary] == "Primary"


@pytest.mark.parametrize("online", [{"a": False, "b": True}, {"b": True}])
@pytest.mark.parametrize("copy_state", ["Ready", "Pending"])
def test_status_names_the_command_that_overrides_a_promise(online, copy_state):
    current = volume(reports={"b": {"promise": "boot", "state": copy_state, "hasCopy": True}})
    (problem,) = plan_summary(step(current, a=WRITTEN_OFF), online, now=0).problems
    assert problem.command == "edgekube volume use-standby db -n shop"
    assert "has booted without the server" in problem.message


def test_decision_of_the_owner_covers_the_other_volumes_of_the_pod():
    sibling = volume(
        claimName="log", transition=MOVE | {"action": "UseStandby", "isRequested": True}, **SWITCHED
    )
    spec = step(volume(reports=PROMISED), a=WRITTEN_OFF, siblings=[sibling]).spec
    assert (roles_in(spec)["b"], spec.released_promises) == ("Primary", ("boot",))
