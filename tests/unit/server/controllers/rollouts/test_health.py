"""Tests how the server measures the time for which a pod has been ready."""

import math
from dataclasses import replace

import pytest

from edgekube.server.controllers.rollouts.health import observe_health
from edgekube.server.controllers.rollouts.plan import plan
from edgekube.server.controllers.rollouts.workload import preferring_node
from tests.support.rollout_states import TIME, in_place, node, observe, pod, workload
from tests.support.tables import cases

READY = pod("a")
UNREADY = pod("a", ready=False)
FAILED = pod("a", status={"phase": "Failed"})


def measure(history, *, offline_at=None, boot_at=math.inf):
    health = {}
    for now, each in history.items():
        nodes = {"a": node("a", ready=now != offline_at, boot_id="2" if now >= boot_at else "1")}
        health = observe_health(health, workload([each]), nodes=nodes, soak_seconds=60, now=now)
    return health.get("a")


@cases(
    "history, since, interruptions",
    {
        "stays ready": ({0: READY, 5: READY}, 0, 0),
        "stays unready while it restarts": ({0: UNREADY, 5: pod("a", ready=False, restarts=1)}, 0, 0),
        "becomes ready": ({0: UNREADY, 5: READY}, 5, 0),
        "restarts unnoticed": ({0: READY, 5: pod("a", restarts=1)}, 5, 1),
        "sidecar restarts": (
            {
                0: READY,
                5: pod("a", status={"initContainerStatuses": pod("a", restarts=1).status.container_statuses}),
            },
            5,
            1,
        ),
        "flaps": ({0: READY, 1: UNREADY, 2: READY, 61: UNREADY}, 61, 2),
        "has soaked in between": ({0: READY, 1: UNREADY, 2: READY, 62: UNREADY}, 62, 1),
        "gets another revision": ({0: READY, 5: pod("a", "new")}, 5, 0),
    },
)
def test_soak_starts_again_after_each_interruption(history, since, interruptions):
    health = measure(history)
    assert (health.since, health.interruptions) == (since, interruptions)


def test_time_on_an_offline_node_does_not_count():
    assert measure({0: READY, 5: READY, 99: READY}, offline_at=5).since == 99


def test_terminated_pod_counts_only_if_it_was_seen_running():
    assert measure({0: FAILED}) is None
    assert measure({0: READY, 1: FAILED}) is not None


@cases(
    "boot_at, crashed_at",
    {
        "no boot": (math.inf, 510),
        "boot is reported first": (500, None),
        "boot is reported last": (515, None),
        "boot was long before": (200, 510),
    },
)
def test_restart_is_a_crash_unless_a_boot_explains_it(boot_at, crashed_at):
    restarted = pod("a", restarts=1)
    history = {0: READY, 200: READY, 500: READY, 505: UNREADY, 510: restarted, 515: restarted}
    assert measure(history, boot_at=boot_at).crashed_at == crashed_at


@cases(
    "seconds, afterward, boot_at, kept",
    {
        "lost connection": (50, READY, math.inf, 50),
        "crash during the outage": (50, pod("a", restarts=1), math.inf, 0),
        "early reboot": (50, READY, 9000, 0),
        "switched off for the night": (8000, pod("a", restarts=1), 9000, 8000),
    },
)
def test_soak_continues_after_an_outage(seconds, afterward, boot_at, kept):
    health = measure({0: READY, seconds: READY, 9000: afterward}, offline_at=seconds, boot_at=boot_at)
    assert health.earlier_ready_seconds == kept


def test_binding_to_another_node_than_the_preferred_one_is_no_boot():
    unbound = preferring_node(pod("a", ready=False, spec={"nodeName": ""}), "a")
    assert measure({0: unbound, 500: READY, 520: pod("a", restarts=1)}, boot_at=500).crashed_at == 520


@cases("pressure, counts", {"full disk": ("True", False), "enough room": ("False", True)})
def test_time_in_which_a_pod_waits_for_a_node_with_a_full_disk_does_not_count(pressure, counts):
    unbound = preferring_node(pod("a", ready=False, spec={"nodeName": ""}), "a")
    nodes = {"a": node("a", conditions=[{"type": "DiskPressure", "status": pressure}])}
    health = observe_health({}, workload([unbound]), nodes=nodes, soak_seconds=60, now=0)
    assert health["a"].is_online == counts


@cases(
    "first, crashed_at",
    {"canceled trial": (in_place("a", "Trial"), None), "no trial": (pod("a"), 2001)},
)
def test_restart_is_expected_when_a_node_returns_to_a_canceled_trial(first, crashed_at):
    history = [
        (0, True, first),
        (500, False, first),
        (1000, False, pod("a")),
        (2000, True, pod("a")),
        (2001, True, pod("a", restarts=1)),
    ]
    health = {}
    for now, is_online, state in history:
        nodes = {"a": node("a", ready=is_online)}
        health = observe_health(health, workload([state]), nodes=nodes, soak_seconds=60, now=now)
    assert health["a"].crashed_at == crashed_at


@cases("seconds, is_failing", {"between two crashes": (1, True), "recovered": (30, False)})
def test_pod_is_failing_until_it_has_left_its_crash_loop_for_a_while(seconds, is_failing):
    crashing = observe([pod("a", waiting="CrashLoopBackOff")])
    running = pod("a", restarts=1)
    health = observe_health(
        crashing.health, workload([running]), nodes=crashing.nodes, soak_seconds=60, now=300
    )
    observed = replace(crashing, health=health, now=300 + seconds)
    assert observed.is_failing(running) is is_failing
    assert 330 in observed.deadlines(running)


@cases(
    "stops, boot_at, phase",
    {
        "twice": (2, math.inf, "Progressing"),
        "three times": (3, math.inf, "Blocked"),
        "shutdown": (3, 6, "Progressing"),
    },
)
def test_pod_that_its_node_keeps_stopping_blocks_the_rollout(stops, boot_at, phase):
    running = pod("a", "new")
    stopped = pod(
        "a", "new", status={"conditions": [{"type": "Ready", "status": "False", "reason": "PodSuspended"}]}
    )
    health = measure(dict(enumerate([running, *[stopped, running] * stops])), boot_at=boot_at)
    observed = observe([running], policy={"soak_seconds": 60})
    assert plan(replace(observed, health={"a": health}, now=7)).status.phase == phase


@cases(
    "is_ready, responded, phase",
    {
        "stopped again": (False, "a", "Blocked"),
        "seems ready": (True, "", "Blocked"),
        "has responded": (True, "a", "Complete"),
    },
)
@pytest.mark.parametrize("counter", ["suspensions", "early_boots"])
def test_repeated_stops_block_the_rollout_until_the_node_confirms_a_soak(counter, is_ready, responded, phase):
    observed = observe([pod("a", "new", ready=is_ready)], age=70)
    health = {"a": observed.health["a"]._replace(**{counter: 3})}
    planned = plan(replace(observed, health=health, responded=frozenset(responded)))
    assert planned.status.phase == phase
    assert planned.pings == ({"a"} if is_ready and not responded else set())


@cases(
    "trial, restart_at, crashed_at",
    {"passed": ("Committed", 520, 520), "canceled": ("Trial", 520, None), "long ago": ("Trial", 700, 700)},
)
def test_only_a_recently_canceled_trial_explains_a_restart(trial, restart_at, crashed_at):
    history = {0: in_place("a", trial), 500: READY, 510: READY, restart_at: pod("a", restarts=1)}
    assert measure(history).crashed_at == crashed_at


@cases(
    "settled, seconds, crashed_at",
    {"restore": (True, 30, None), "no boot": (True, 100, 100), "power cut": (False, 100, None)},
)
def test_restart_is_expected_for_a_while_after_the_server_starts(settled, seconds, crashed_at):
    state = {"nodes": {"a": node("a", boot_id="1")}, "settled_boots": [("a", "1")] if settled else []}
    health = {}
    for now, each in ((0, READY), (seconds, pod("a", restarts=1))):
        health = observe_health(health, workload([each]), soak_seconds=60, now=now, **state)
    assert health["a"].crashed_at == crashed_at


def test_further_crashes_do_not_postpone_the_verdict():
    assert measure({0: READY, 500: pod("a", restarts=1), 505: pod("a", restarts=2)}).crashed_at == 500


@cases(
    "changes, kept",
    {
        "stays ready": ({}, 50),
        "was not ready": ({100: UNREADY}, 0),
        "was on trial": ({100: in_place("a", "Trial")}, 0),
        "had another revision": ({100: pod("a", "older")}, 0),
        "crashes afterward": ({600: pod("a", restarts=1)}, 0),
    },
)
def test_time_before_an_outage_counts_only_for_a_revision_that_keeps_working(changes, kept):
    history = dict.fromkeys((100, 150, 500, 600), READY) | changes
    assert measure(history, offline_at=150).earlier_ready_seconds == kept


@cases("boot_at, count", {"soon after the update": (50, 1), "hours later": (9000, 0)})
def test_only_an_early_boot_counts_against_the_revision(boot_at, count):
    assert measure({0: READY, boot_at: READY}, boot_at=boot_at).early_boots == count


@cases("cause, counts", {"outage": ("RegistryUnreachable", False), "mistyped tag": ("ImageNotFound", True)})
def test_time_in_which_a_pod_with_host_data_waits_for_its_registry_does_not_count(cause, counts):
    condition = {"type": "cause.edgekube.io/main", "status": "True", "reason": cause}
    spec = {"volumes": [{"name": "data", "hostPath": {"path": "/data"}}]}
    pulling = pod("a", waiting="ImagePullBackOff", spec=spec, conditions=[condition])
    assert measure({0: pulling}).is_online is counts


def test_pod_of_a_deleted_node_counts_as_offline():
    assert not observe_health({}, workload([READY]), nodes={}, soak_seconds=60, now=0)["a"].is_online


def test_crash_that_is_reported_before_its_node_is_ready_again_restarts_the_soak():
    health = {}
    for now, is_online, restarts in ((0, True, 0), (50, False, 0), (500, False, 1), (501, True, 1)):
        nodes = {"a": node("a", ready=is_online)}
        health = observe_health(
            health,
            workload([pod("a", ready=is_online, restarts=restarts)]),
            nodes=nodes,
            soak_seconds=60,
            now=now,
        )
    assert health["a"].earlier_ready_seconds == 0


def test_further_reports_do_not_extend_the_excuse_for_a_canceled_trial():
    history = {0: in_place("a", "Trial"), 500: READY, 600: READY, 700: pod("a", restarts=1)}
    assert measure(history).crashed_at == 700


@cases("last, expected", {"still unready": (UNREADY, True), "ready again": (READY, False)})
def test_loss_of_readiness_ends_when_the_pod_is_ready(last, expected):
    assert measure({0: READY, 500: UNREADY, 510: last}).has_lost_readiness is expected


def test_pod_that_is_being_deleted_is_no_evidence_of_an_outage():
    assert measure({0: READY, 500: UNREADY}).has_lost_readiness
    assert measure({0: READY, 500: pod("a", ready=False, deletionTimestamp=TIME)}) is None


ON_TRIAL = {"annotations": in_place("a", "Trial").metadata.annotations}
SUSPENDED = {"status": {"conditions": [{"type": "Ready", "status": "False", "reason": "PodSuspended"}]}}


@cases(
    "states, count",
    {
        "keeps running": ([{}, {}], 0),
        "reported twice": ([{}, SUSPENDED, SUSPENDED], 1),
        "trial begins": ([{}, SUSPENDED | ON_TRIAL], 0),
        "trial ends": ([ON_TRIAL, SUSPENDED], 0),
    },
)
def test_each_suspension_outside_a_trial_counts_once(states, count):
    assert measure({now: pod("a", **state) for now, state in enumerate(states)}).suspensions == count


@cases("state, crashed_at", {"trial": (ON_TRIAL, None), "no trial": ({}, 500)})
def test_restart_that_begins_a_trial_is_no_crash(state, crashed_at):
    assert measure({0: READY, 500: pod("a", restarts=1, **state)}).crashed_at == crashed_at


@pytest.mark.parametrize(("ready", "since"), [(True, 0), (False, 500)])
def test_time_in_a_trial_counts_toward_the_soak_but_not_toward_the_timeout(ready, since):
    assert measure({0: pod("a", ready=ready, **ON_TRIAL), 500: pod("a", ready=ready)}).since == since


@pytest.mark.parametrize(
    ("trial", "now", "expected"), [("Trial", 510, True), ("Trial", 700, False), ("Committed", 500, False)]
)
def test_node_may_leave_only_a_trial_that_was_just_canceled(trial, now, expected):
    assert measure({0: in_place("a", trial), 500: READY, now: READY}).may_leave_trial is expected


@pytest.mark.parametrize(("now", "kept"), [(8010, 8000), (8200, 0)])
def test_restart_that_is_reported_just_after_a_boot_keeps_the_soak(now, kept):
    history = {0: READY, 8000: READY, now: pod("a", restarts=1)}
    assert measure(history, boot_at=8000).earlier_ready_seconds == kept
