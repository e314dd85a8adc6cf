"""Tests the verdicts that a rollout derives from the measured health of a pod."""

from dataclasses import replace

import pytest

from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRolloutStatus
from edgekube.server.controllers.rollouts.health import PodHealth
from edgekube.server.controllers.rollouts.observed import attempt_id
from tests.support.rollout_states import observe, pod
from tests.support.tables import cases

POD = pod("a", "new")
UNREADY = PodHealth(revision="new", is_online=True, is_ready=False, since=1000)
READY = {"is_ready": True}
LOOPING = {"is_crash_looping": True}
BROKEN = {"has_lost_readiness": True}
BOOTED = {"excused_until": 1120}


def after(seconds, health, **others):
    return replace(observe([POD]), health={"a": UNREADY._replace(**health), **others}, now=1000 + seconds)


@pytest.mark.parametrize("verdict", ["is_unready", "is_down", "is_out_of_service", "is_failing"])
def test_last_report_of_an_offline_node_does_not_count_against_its_pod(verdict):
    assert getattr(after(70, LOOPING), verdict)(POD)
    assert not getattr(after(70, LOOPING | {"is_online": False}), verdict)(POD)


def test_maintenance_window_protects_a_ready_pod():
    assert after(70, {}).is_out_of_service(POD)
    assert not after(70, READY).is_out_of_service(POD)


@cases(
    "seconds, health, expected",
    {
        "crash loop": (1, LOOPING, True),
        "crash loop after a boot": (1, LOOPING | BOOTED, False),
        "unstable": (59, READY | {"interruptions": 3}, True),
        "has soaked since": (60, READY | {"interruptions": 3}, False),
    },
)
def test_pod_is_failing_only_after_recent_and_unexplained_crashes(seconds, health, expected):
    assert after(seconds, health).is_failing(POD) is expected


@cases("health, expected", {"slow": ({}, True), "crash loop": (LOOPING, False), "down": (BROKEN, False)})
def test_broken_pod_is_not_mistaken_for_one_that_is_starting(health, expected):
    assert after(40, health | BOOTED).is_starting(POD) is expected
    assert after(90, health).is_start_overdue(POD) is expected


@cases(
    "health, other, expected",
    {
        "both lose their readiness": (BROKEN, BROKEN, True),
        "old pod works": (BROKEN, READY, False),
        "old pod broke long before": (BROKEN, BROKEN | {"since": 500}, False),
        "new pod crashes": (BROKEN | LOOPING, BROKEN, False),
    },
)
def test_only_a_simultaneous_outage_of_the_old_revision_excuses_the_new_one(health, other, expected):
    assert after(40, health, b=UNREADY._replace(revision="old", **other)).shares_outage(POD) is expected


def test_node_gets_time_to_report_the_boot_that_explains_a_restart():
    assert not after(9, {"crashed_at": 1000}).has_crashed(POD)
    assert after(10, {"crashed_at": 1000}).has_crashed(POD)


def test_soak_that_an_outage_has_interrupted_ends_on_time():
    health = READY | {"earlier_ready_seconds": 40}
    assert not after(19, health).has_soaked(POD)
    assert after(20, health).has_soaked(POD)
    assert {1020, 1020 + 3600} <= set(after(0, health).deadlines(POD))


def test_unready_pod_is_judged_again_when_the_boot_no_longer_excuses_it():
    assert 1120 in after(0, BOOTED).deadlines(POD)


def test_retry_never_reuses_the_id_of_an_earlier_attempt():
    history = [StagedRolloutStatus(attempt=a, repeats=r) for a, r in ((0, 0), (1, 0), (1, 1))]
    assert len({attempt_id(status, "new") for status in history}) == 3


def test_wave_is_judged_again_a_minute_after_a_soaked_node_has_returned():
    assert 60 in observe([POD], policy={"soak_seconds": 600}).deadlines(POD)
