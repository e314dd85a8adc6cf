"""Tests what a rollout concludes about one node from its pods and its stored progress."""

from dataclasses import replace

from edgekube.server.controllers.rollouts.members import members_of
from edgekube.server.controllers.rollouts.workload import Destination, Fit, replicas_of
from tests.support.rollout_states import OFFLINE, observe, pod, stored, successor
from tests.support.tables import cases

OLD = pod("a")
NEW = pod("a", "new")
UNREADY = pod("a", "new", ready=False)
REVISIONS = {"older": 1, "old": 2, "between": 3, "new": 4}
COMPLETE = {"phase": "Complete", "stable_revision": "new", "tested_revision": "new"}
CRASHED = {"health": {"crashed_at": 0}, "age": 10}
DOWN = {"health": {"has_lost_readiness": True}, "age": 30}
PROVEN = {"before": {"soaked": True, "proven": True}}
FAILED = {"before": {"state": "Failed", "reason": "RolledBack"}}
PINNED = {"spec": {"pins": {"a": "between"}}}
DISCONNECTED = {"nodes": {"a": OFFLINE}}
DISK_FULL = {"nodes": {"a": {"conditions": [{"type": "DiskPressure", "status": "True"}]}}}


def member(pods, *, before=(), status=(), health=(), responded="a", **state):
    """Return node a. `before` changes its stored progress, and `health` the measurements of pod a."""
    status = stored("a", **{"state": "Waiting"} | dict(before)) | {"revisions": REVISIONS} | dict(status)
    observed = observe(pods, status=status, revisions=REVISIONS, daemon_nodes=frozenset("a"), **state)
    changed = {"a": observed.health["a"]._replace(**health)} if health else {}
    observed = replace(observed, health=observed.health | changed, responded=frozenset(responded))
    return members_of(observed, replicas_of(observed.workload), status=observed.rollout.status, owed={})["a"]


@cases(
    "state, expected",
    {
        "both pods work": ({}, True),
        "one pod became ready later": ({"health": {"since": 30}}, False),
        "one pod has just restarted": ({"health": {"crashed_at": 59}}, False),
        "node has failed before": (FAILED, False),
        "node is offline": (DISCONNECTED | PROVEN, False),
    },
)
def test_node_is_a_success_only_if_all_of_its_pods_have_soaked_without_trouble(state, expected):
    assert member([NEW, pod("a2", "new")], age=60, **state).is_ready_for(60) is expected


@cases(
    "subject, state, expected",
    {
        "crash": (NEW, CRASHED, "Crashed"),
        "crash long after the soak": (NEW, CRASHED | PROVEN, None),
        "crash on an unaffected node": (NEW, CRASHED | {"is_same_on": lambda *_: True}, None),
        "outage": (UNREADY, DOWN, "NotReady"),
        "outage without a response to a ping": (UNREADY, DOWN | {"responded": ""}, "NotReady"),
        "short outage long after the soak": (UNREADY, DOWN | PROVEN, None),
        "long outage long after the soak": (UNREADY, DOWN | PROVEN | {"age": 90}, "NotReady"),
        "running pod with a reason": (pod("a", "new", status={"reason": "NodeLost"}), {}, None),
    },
)
def test_node_fails_only_for_trouble_that_the_update_explains(subject, state, expected):
    failure = member([subject], **state).failure
    assert (failure and failure.reason) == expected


@cases(
    "pods, state, expected",
    {
        "restart": ([NEW], CRASHED | {"age": 1}, True),
        "restart long after the soak": ([NEW], CRASHED | PROVEN, False),
        "unstable after the rollout": ([NEW], {"status": COMPLETE, "interruptions": 3}, True),
        "unstable and pinned": ([UNREADY], PINNED | {"status": COMPLETE, "interruptions": 3}, False),
        "full disk has ended the trial": ([OLD, successor("a", status={"phase": "Failed"})], DISK_FULL, True),
        "trial runs despite a full disk": ([OLD, successor("a")], DISK_FULL, False),
        "pod runs despite a full disk": ([NEW], DISK_FULL, False),
        "reboots": ([NEW], {"health": {"early_boots": 3}}, True),
        "has soaked since its reboots": (
            [NEW],
            PROVEN | {"health": {"early_boots": 3}, "age": 60, "responded": ""},
            False,
        ),
        "failure counts only once": ([UNREADY], DOWN | FAILED | {"status": COMPLETE}, False),
        "down on an unaffected node": ([UNREADY], DOWN | {"is_same_on": lambda *_: True}, False),
        "stopped by its node": ([NEW], {"health": {"suspensions": 3}}, True),
        "stopped by its node after the soak": ([NEW], PROVEN | {"health": {"suspensions": 3}}, False),
    },
)
def test_node_is_in_doubt_only_while_the_update_may_be_harming_it(pods, state, expected):
    assert bool(member(pods, **state).doubt) is expected


@cases(
    "revision, state, expected",
    {
        "offline": ("between", DISCONNECTED, True),
        "online": ("between", {}, False),
        "withdrawn": ("between", DISCONNECTED | {"status": {"withdrawn_revisions": ("between",)}}, False),
        "older than the stable revision": ("older", DISCONNECTED, False),
    },
)
def test_node_that_went_offline_with_the_same_unfinished_change_has_started(revision, state, expected):
    template = observe([]).workload.template_of("new")
    found = member(
        [pod("a", revision)], before={"revision": revision}, template_of=lambda _: template, **state
    )
    assert found.has_started is expected


@cases(
    "pods, state, expected",
    {
        "old pod works": ([OLD], {}, False),
        "old pod is down": ([pod("a", ready=False)], DOWN, True),
        "no pod": ([], {}, False),
        "unfinished revision is down": ([pod("a", "between", ready=False)], DOWN, False),
        "was down before the switch": ([NEW], {"before": {"was_down": True}}, True),
        "is down only after the failure": ([pod("a", ready=False)], DOWN | FAILED, False),
    },
)
def test_failure_is_excused_only_if_the_fallback_was_down_before_the_update(pods, state, expected):
    assert member(pods, **state).was_down is expected


@cases(
    "subject, state, expected",
    {
        "stable revision works": (OLD, {}, "old"),
        "stable revision is not ready": (pod("a", ready=False), {}, "older"),
        "stable revision is the same here": (pod("a", "older"), {"is_same_on": lambda *_: True}, "old"),
        "pin works": (pod("a", "between"), PINNED, "between"),
        "pin is not ready": (pod("a", "between", ready=False), PINNED, "older"),
    },
)
def test_fallback_is_the_last_revision_that_has_worked_on_the_node(subject, state, expected):
    assert member([subject], before={"fallback_revision": "older"}, **state).fallback == expected


@cases(
    "pods, state, expected",
    {
        "superseded and crashed": ([pod("a", "between")], CRASHED, True),
        "superseded and switching": ([pod("a", "between"), successor("a")], {}, False),
        "pinned": ([pod("a", "older")], CRASHED | PINNED, False),
        "is the fallback": ([pod("a", "older")], CRASHED | {"before": {"fallback_revision": "older"}}, False),
        "is the current revision": ([NEW], CRASHED | PROVEN, False),
    },
)
def test_node_leaves_a_superseded_revision_that_breaks(pods, state, expected):
    assert member(pods, **state).must_go_back is expected


@cases(
    "pods, expected",
    {"same pod": ([NEW], True), "no pod": ([], False), "one pod differs": ([NEW, pod("a2")], False)},
)
def test_node_skips_the_waves_only_while_all_of_its_pods_have_the_change(pods, expected):
    assert member(pods, before={"carried_over": True}).is_carried_over is expected


@cases(
    "state",
    {
        "full disk": DISK_FULL,
        "missing ConfigMap": {"missing_config": lambda *_: "The ConfigMap does not exist."},
        "cordon": {"fits": {("a", "new"): Fit(destination=Destination.CLOSED)}},
    },
)
def test_obstacle_to_an_update_delays_no_rollback_no_pin_and_no_soak(state):
    updated = pod("a2", "new")
    assert member([OLD, updated], **state).outage
    assert not member([OLD, updated], **state | FAILED).outage
    assert not member([OLD, updated], **state | PINNED).outage
    assert not member([updated], **state).outage


@cases(
    "age, fallback, status, expected",
    {
        "overdue": (90, "old", {}, True),
        "not overdue": (89, "old", {}, False),
        "catches up": (90, "old", COMPLETE, True),
        "has caught up before": (90, "new", COMPLETE, False),
    },
)
def test_unreachable_registry_postpones_only_an_overdue_update(age, fallback, status, expected):
    cause = {"type": "cause.edgekube.io/main", "status": "True", "reason": "RegistryUnreachable"}
    pulling = pod("a", "new", waiting="ImagePullBackOff", conditions=[cause])
    found = member([pulling], age=age, before={"fallback_revision": fallback}, status=status)
    assert (found.lacks_images, found.failure) == (expected, None)


@cases(
    "state, expected",
    {
        "update": ({}, True),
        "has never left the revision": ({"before": {"fallback_revision": "new"}}, False),
        "rolled back": ({"status": {"phase": "RolledBack"}}, False),
    },
)
def test_node_tests_only_a_released_revision_that_is_new_to_it(state, expected):
    assert member([NEW], **state).is_testing is expected


@cases(
    "pods, before",
    {
        "interrupted switch": ([OLD], {"state": "Switching"}),
        "equal trial": ([OLD, successor("a", update_id="between-0")], {}),
    },
)
def test_switch_is_presumed_only_while_the_node_is_offline(pods, before):
    assert member(pods, before=before, **DISCONNECTED).has_started
    assert not member(pods, before=before).has_started


@cases("pods, expected", {"no pod": ([], True), "old pod is back": ([OLD], False)})
def test_update_resumes_when_a_node_without_the_images_has_a_pod_again(pods, expected):
    assert member(pods, before={"reason": "NotDownloaded"}).lacks_images is expected


def test_pin_releases_the_soak_that_an_edit_waits_for():
    assert member([NEW], before={"carried_over": True}).is_carried_over
    assert not member([NEW], before={"carried_over": True}, **PINNED).is_carried_over


@cases("subject, expected", {"ready": (NEW, "new"), "not ready": (UNREADY, "")})
def test_first_revision_becomes_the_fallback_as_soon_as_it_works(subject, expected):
    assert member([subject], status=COMPLETE | {"tested_revision": ""}).fallback == expected


@cases("tested, has_failed", {"has worked elsewhere": ("new", False), "has never worked": ("old", True)})
def test_revision_without_waves_fails_if_no_node_can_pull_it(tested, has_failed):
    cause = {"type": "cause.edgekube.io/main", "status": "True", "reason": "RegistryUnreachable"}
    pulling = pod("a", "new", waiting="ImagePullBackOff", conditions=[cause])
    state = {"before": {"fallback_revision": "old"}, "status": COMPLETE | {"tested_revision": tested}}
    assert bool(member([pulling], age=90, **state).failure) is has_failed


@cases(
    "pods, fallback, expected",
    {
        "still works": ([pod("a", "older"), pod("a2", "new", ready=False)], "older", "older"),
        "fails here too": ([pod("a", "older", ready=False)], "older", ""),
        "its pod is being replaced": ([], "older", "older"),
        "worked only elsewhere": ([], "", ""),
    },
)
def test_withdrawn_revision_is_a_fallback_only_where_it_works(pods, fallback, expected):
    status = {"tested_revision": "older", "withdrawn_revisions": ("older",)}
    assert member(pods, before={"fallback_revision": fallback}, status=status, age=90).fallback == expected


@cases(
    "pods, before, state, expected",
    {
        "deleted": ([], {}, {}, True),
        "was working": ([], {"needs_repair": False}, {}, False),
        "failed with an older revision": ([], {"fallback_revision": "old"}, {}, False),
        "offline": ([], {}, DISCONNECTED, False),
        "ready again": ([NEW], {}, {}, False),
    },
)
def test_deleting_a_failing_pod_does_not_end_the_doubt(pods, before, state, expected):
    before = {"state": "Updated", "needs_repair": True, "fallback_revision": "new"} | before
    assert bool(member(pods, before=before, status=COMPLETE, **state).doubt) is expected
