"""Tests what the status of a rollout records about the node a."""

from dataclasses import replace

import pytest

from edgekube.api.edge.pod_rollouts import UPDATE_ANNOTATION, PodUpdate, encode
from edgekube.server.controllers.rollouts.plan import plan
from tests.support.rollout_states import OFFLINE, announced, observe, pod, stored
from tests.support.tables import cases

WITHDRAWN = {"withdrawn_revisions": ("older",)}
FULL = {"conditions": [{"type": "DiskPressure", "status": "True"}]}
SWITCHED = stored("a", "Updated", revision="new")


def progress(observed):
    return plan(observed).status.nodes[0]


@cases(
    "pods, state, expected",
    {
        "offline": ([pod("a")], {"nodes": {"a": OFFLINE}}, "Offline NodeOffline"),
        "lost": ([], {"nodes": {"a": OFFLINE}, "status": SWITCHED}, "Offline OfflineAfterSwitch"),
        "full disk": ([pod("a")], {"nodes": {"a": FULL}}, "Deferred Unschedulable"),
        "evicted": ([], {"nodes": {"a": FULL}, "status": SWITCHED}, "Deferred DiskFullAfterSwitch"),
        "no ConfigMap": ([pod("a")], {"missing_config": lambda *_: "It is gone."}, "Deferred ConfigMissing"),
    },
)
def test_node_is_shown_as_offline_only_if_it_is(pods, state, expected):
    node = progress(observe(pods, **state))
    assert [node.state, node.reason] == expected.split()


@pytest.mark.parametrize(("responded", "has_passed"), [("a", True), ("", False)])
def test_node_passes_its_soak_only_after_it_has_responded(responded, has_passed):
    node = progress(replace(observe([pod("a", "new")], age=3660), responded=frozenset(responded)))
    assert (node.soaked, node.proven) == (has_passed, has_passed)
    assert node.reason == ("" if has_passed else "Soaking")


@cases(
    "state, is_kept",
    {
        "outage": ({"nodes": {"a": OFFLINE}}, True),
        "failure": ({"interruptions": 3}, False),
        "pin": ({"spec": {"pins": {"a": "old"}}}, False),
    },
)
def test_passed_soak_outlasts_an_outage_but_no_failure_or_pin(state, is_kept):
    status = stored("a", "Updated", soaked=True, proven=True)
    node = progress(observe([pod("a", "new")], status=status, **state))
    assert (node.soaked, node.proven) == (is_kept, is_kept)


@cases(
    "pods, state",
    {
        "all ready": ([pod("a", "new"), pod("a2", "new")], "Updated"),
        "one is not ready": ([pod("a", "new"), pod("a2", "new", ready=False)], "Switching"),
        "one switches and one downloads": ([announced("a"), pod("a2")], "Switching"),
        "going back": ([pod("a", "older")], "Reverting"),
    },
)
def test_state_shows_whether_a_node_is_switching_to_the_new_revision(pods, state):
    assert progress(observe(pods, status=WITHDRAWN)).state == state


@cases(
    "reason, status, is_given_up",
    {
        "image is gone": ("DownloadFailed", WITHDRAWN, True),
        "still downloading": ("Downloading", WITHDRAWN, False),
        "need not go back": ("Downloading", stored("a", "Pending", fallback_failed=True), False),
    },
)
def test_fallback_is_given_up_only_while_the_node_cannot_return_to_it(reason, status, is_given_up):
    update = encode(PodUpdate(id="old-0", images=("app:old",), is_recovery=True))
    pods = [
        announced("a", reason, revision="older", update_id="old-0", annotations={UPDATE_ANNOTATION: update})
    ]
    assert progress(observe(pods, status=status)).fallback_failed is is_given_up


@pytest.mark.parametrize(("waiting", "has_run"), [("", True), ("ContainerCreating", False)])
def test_node_has_run_the_workload_only_after_a_pod_has_started(waiting, has_run):
    assert progress(observe([pod("a", waiting=waiting)])).has_run is has_run


@pytest.mark.parametrize(("age", "boot"), [(119, ""), (120, "first")])
def test_boot_is_recorded_when_it_no_longer_excuses_a_restart(age, boot):
    observed = observe([pod("a", "new")], nodes={"a": {"boot_id": "first"}}, age=age)
    observed.health["a"] = observed.health["a"]._replace(excused_until=120)
    assert progress(observed).settled_boot == boot


@pytest.mark.parametrize(
    ("before", "age", "after"), [(True, 59, True), (True, 60, False), (False, 59, False)]
)
def test_host_change_is_remembered_until_the_node_has_soaked(before, age, after):
    status = stored("a", "Updated", has_begun=before)
    assert progress(observe([pod("a", "new")], status=status, age=age)).has_begun is after


@pytest.mark.parametrize(("pin", "reason"), [("old", ""), ("typo", "UnknownRevision"), ("new", "Requested")])
def test_pin_that_has_not_taken_effect_has_a_reason(pin, reason):
    assert progress(observe([pod("a")], spec={"pins": {"a": pin}})).reason == reason


@pytest.mark.parametrize(("status", "revision"), [({}, "old"), ({"phase": "RolledBack"}, "new")])
def test_partly_updated_node_shows_the_revision_that_it_must_leave(status, revision):
    assert progress(observe([pod("a"), pod("a2", "new")], status=status)).revision == revision


@pytest.mark.parametrize(("phase", "soaked"), [("Progressing", True), ("RolledBack", False)])
def test_revision_that_was_rolled_back_passes_no_soak(phase, soaked):
    assert progress(observe([pod("a", "new")], status={"phase": phase}, age=60)).soaked is soaked
