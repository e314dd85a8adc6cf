"""Tests the order in which servers rotate their CAs."""

import random
from dataclasses import replace

import pytest

from edgekube.server.security.ca_rotation import Phase, Rotation
from edgekube.server.security.rotation_service import ServerStatus, plan, should_adopt


def status(name, phase, **changes):
    return ServerStatus(name=name, phase=phase, **{"rotation": "r", "is_ready": True} | changes)


def test_three_servers_enter_each_phase_one_at_a_time_in_any_order_of_polls():
    phases = dict.fromkeys("abc", Phase.PREPARED)
    steps = []
    for name in random.Random(1).choices("abc", k=200):
        servers = {each: status(each, phase, is_overlap_over=each == "b") for each, phase in phases.items()}
        if (phase := plan(servers.pop(name), list(servers.values()))) is not None:
            phases[name] = phase
            steps.append((phase.value, name))
    assert steps == [
        (phase, name) for phase in ("trusting", "overlap", "retired", "complete") for name in "abc"
    ]


@pytest.mark.parametrize("obstacle", [{"is_ready": False}, {"rotation": "another"}])
def test_server_waits_for_a_server_that_is_not_ready_or_lacks_the_new_keys(obstacle):
    own = status("a", Phase.PREPARED)
    assert plan(own, [status("b", Phase.PREPARED)]) is Phase.TRUSTING
    assert plan(own, [status("b", Phase.PREPARED, **obstacle)]) is None


def test_single_server_skips_the_overlap_only_if_none_was_requested():
    assert plan(status("a", Phase.PREPARED), []) is Phase.OVERLAP
    assert plan(status("a", Phase.OVERLAP), []) is None
    assert plan(status("a", Phase.PREPARED, is_overlap_over=True), []) is Phase.RETIRED


def test_only_one_of_two_concurrent_rotations_is_adopted_and_a_finished_one_is_not_repeated():
    first, second = (Rotation(id=each, phase=Phase.PREPARED) for each in "12")
    assert should_adopt(second, first)
    assert not should_adopt(first, second)
    assert not should_adopt(replace(second, phase=Phase.TRUSTING), first)
    assert should_adopt(replace(first, phase=Phase.COMPLETE), second)
    assert not should_adopt(replace(first, phase=Phase.COMPLETE), first)
