"""Tests which nodes a staged rollout may update, and when it continues, stops or rolls back."""

from dataclasses import replace

import pytest
from msgspec.structs import asdict

from edgekube.api.kinds.edgekube_rollouts_v1 import Wave, WaveStatus
from edgekube.api.types import apps_v1, meta_v1
from edgekube.server.controllers.rollouts.plan import plan
from edgekube.server.controllers.rollouts.workload import Destination, Fit, preferring_node
from tests.support.rollout_states import (
    CANARY,
    NO_TRIALS,
    OFFLINE,
    TIME,
    WINDOW,
    actions,
    announced,
    in_place,
    observe,
    owner,
    pod,
    stored,
    successor,
)
from tests.support.tables import cases

ORDERED = {"owner": owner("StatefulSet")}
PARALLEL = {"owner": owner("StatefulSet", podManagementPolicy="Parallel")}
DAEMONS = {"owner": owner("DaemonSet"), "daemon_nodes": frozenset("ab")}
TOLERANT = {"policy": {"max_failures": 1}}
OWED = {"status": {"replacements": {"a": "a"}}}
ROLLED_BACK = {"phase": "RolledBack", "withdrawn_revisions": ("new",)}
COMPLETE = {"phase": "Complete", "stable_revision": "new"}
HOST_DATA = {"volumes": [{"name": "data", "hostPath": {"path": "/data"}}, {"name": "tmp", "emptyDir": {}}]}
CANARY_PASSED = stored("a", "Updated", wave="canary", soaked=True) | {
    "waves": (WaveStatus(name="canary", phase="Complete"),)
}
BYSTANDER = {"phase": "Failed", "reason": "Evicted", "message": "The pod did not fill the disk. "}
STALE_STATUS = {
    "ready": False,
    "conditions": [{"type": "Ready", "status": "False", "reason": "NodeNotReady"}],
}


def planned(pods, **state):
    return plan(observe(pods, **state))


@pytest.mark.parametrize("limit", [1, 2, 3])
@cases(
    "state, action",
    {
        "successor": ({}, "SWITCH"),
        "in place": (ORDERED, "SWITCH_IN_PLACE"),
        "recreated": (NO_TRIALS, "RECREATE"),
    },
)
def test_at_most_max_unavailable_pods_are_replaced_at_once(state, action, limit):
    result = planned([announced(name) for name in "abc"], max_unavailable=limit, **state)
    assert actions(result) == dict.fromkeys("cba"[:limit], action)
    assert [node.reason for node in result.status.nodes].count("MaxUnavailable") == 3 - limit


@cases(
    "others, state, counts",
    {
        "old and ready": ([pod("a")], {}, False),
        "on trial": ([pod("a"), successor("a")], {}, True),
        "waiting for its trial": ([pod("a"), successor("a", "")], {}, True),
        "returning from its trial": ([pod("a"), successor("a", deletion_timestamp=TIME)], {}, True),
        "back from a failed trial": ([pod("a"), successor("a", "RolledBack")], TOLERANT, False),
        "new and starting": ([pod("a", "new", ready=False)], {"age": 89}, True),
        "new and given up": ([pod("a", "new", ready=False)], {"age": 90} | TOLERANT, False),
        "new and briefly ready": ([pod("a", "new")], {"age": 9}, True),
        "new and available": ([pod("a", "new")], {"age": 10}, False),
        "minReadySeconds of the workload": (
            [pod("a", "new")],
            {"age": 10, "owner": owner(minReadySeconds=11)},
            True,
        ),
        "old and broken": ([pod("a", ready=False)], {}, False),
        "old and broken in a StatefulSet": ([pod("a", ready=False)], PARALLEL, True),
        "missing from a StatefulSet": ([], {"missing": 1} | PARALLEL, True),
        "terminating in a StatefulSet": (
            [pod("a", deletion_timestamp=TIME)],
            {"missing": 1} | PARALLEL,
            True,
        ),
        "missing next to an offline pod": (
            [pod("a")],
            {"missing": 1, "nodes": {"a": OFFLINE}} | PARALLEL,
            True,
        ),
        "deleted for the update": ([], {"missing": 1} | OWED, True),
        "missing for another reason": ([pod("a")], {"missing": 1} | OWED, False),
        "deleted and scaled away": ([], OWED, False),
        "deleted daemon": ([], DAEMONS | OWED, True),
        "daemon that was created again": ([pod("a2", "new")], {"age": 10} | DAEMONS | OWED, False),
    },
)
def test_other_pod_counts_against_max_unavailable(others, state, counts):
    result = planned([*others, announced("b")], **state)
    assert ("b" not in actions(result)) is counts
    assert (result.status.nodes[-1].reason == "MaxUnavailable") is counts


def test_downloads_and_broken_pods_do_not_wait_for_max_unavailable():
    pods = [pod("a"), successor("a"), announced("b", ready=False), pod("c")]
    assert actions(planned(pods)) == {"b": "SWITCH", "c": "DOWNLOAD"}


@pytest.mark.parametrize(("age", "expected"), [(9, {}), (10, {"b": "SWITCH"})])
def test_rollback_also_obeys_max_unavailable(age, expected):
    pods = [pod("a"), announced("b", revision="new", update_id="old-0")]
    assert actions(planned(pods, status=ROLLED_BACK, age=age)) == expected
    assert not planned([pod("a", ready=False), pods[1]], status=ROLLED_BACK, age=age).steps


@cases(
    "state, nodes, expected",
    {
        "all online": (ORDERED | NO_TRIALS, {}, "RECREATE"),
        "other pod offline": (ORDERED | NO_TRIALS, {"a": OFFLINE}, None),
        "parallel": (PARALLEL | NO_TRIALS, {"a": OFFLINE}, "RECREATE"),
        "in place": (ORDERED, {"a": OFFLINE}, "SWITCH_IN_PLACE"),
    },
)
def test_statefulset_pod_is_deleted_only_if_it_would_be_created_again(state, nodes, expected):
    assert (
        actions(planned([pod("a"), announced("b")], nodes=nodes, max_unavailable=2, **state)).get("b")
        == expected
    )


@cases(
    "state, updated",
    {
        "first wave": ({}, "a"),
        "second wave": ({"status": CANARY_PASSED}, "ab"),
        "first wave still soaks": ({"status": {"waves": (WaveStatus(name="canary", phase="Soaking"),)}}, "a"),
        "waves of an earlier revision": ({"status": CANARY_PASSED | {"revision": "older"}}, "a"),
        "retry after a rollback": ({"status": CANARY_PASSED | ROLLED_BACK, "spec": {"attempt": 1}}, "a"),
        "rolled back": ({"status": CANARY_PASSED | ROLLED_BACK}, ""),
        "aborted": ({"spec": {"aborted_revision": "new"}}, ""),
        "another revision was aborted": ({"spec": {"aborted_revision": "older"}}, "a"),
        "paused": ({"spec": {"paused": True}}, ""),
        "workload is paused": ({"suspension": "Paused."}, ""),
        "policy is missing": ({"policy": None}, ""),
        "pinned": ({"spec": {"pins": {"a": "old"}}}, "b"),
        "pinned to an unknown revision": ({"spec": {"pins": {"a": "typo"}}}, "b"),
        "pinned to the new revision": ({"spec": {"pins": {"c": "new"}}}, "ac"),
        "offline": ({"nodes": {"a": OFFLINE}}, "b"),
        "full disk": ({"nodes": {"a": {"conditions": [{"type": "DiskPressure", "status": "True"}]}}}, "b"),
        "tainted": (DAEMONS | {"fits": {("a", "new"): Fit(destination=Destination.CLOSED)}}, "b"),
        "policy was added with the change": (
            {"status": {"revision": "", "stable_revision": "", "phase": ""}},
            "a",
        ),
    },
)
def test_new_revision_reaches_only_the_open_waves(state, updated):
    policy = {"waves": (*CANARY, Wave(name="early", nodes=1))}
    result = planned([pod(name) for name in "abc"], **{"policy": policy} | state)
    assert actions(result) == dict.fromkeys(updated, "DOWNLOAD")
    assert {name for name, revision in result.revisions.items() if revision != "old"} == set(updated)


@cases(
    "pods, status, keeps_place",
    {
        "not started": ([pod("a")], stored("a", "Downloading"), False),
        "updated": ([pod("a", "new")], {}, True),
        "on trial": ([pod("a"), successor("a")], {}, True),
        "one of two pods is updated": ([pod("a", "new"), pod("a2")], {}, True),
        "trial of another update": (
            [pod("a"), successor("a", revision="older", update_id="older-0")],
            {},
            False,
        ),
        "evicted while switching": ([], stored("a", "Switching"), True),
        "evicted while canceling": ([], stored("a", "Switching", reason="Canceling"), False),
        "evicted after the update": ([], stored("a", "Updated", revision="new"), True),
        "still lost": ([], stored("a", "Offline", reason="OfflineAfterSwitch"), True),
        "being recreated": ([], stored("a", "Waiting") | OWED["status"], True),
        "failed": ([pod("a")], stored("a", "Failed"), True),
    },
)
def test_offline_canary_is_replaced_only_if_the_revision_cannot_have_disconnected_it(
    pods, status, keeps_place
):
    policy = {"waves": CANARY, "max_failures": 1}
    result = planned([*pods, pod("b")], nodes={"a": OFFLINE}, policy=policy, status=status, missing=1)
    assert result.revisions["b"] == ("old" if keeps_place else "new")
    assert result.status.waves[0].phase != "Complete"


@cases(
    "pods, state, phase",
    {
        "soaked": ([pod("a", "new")], {}, "Complete"),
        "one second early": ([pod("a", "new")], {"age": 59}, "Progressing"),
        "minReadySeconds is longer": (
            [pod("a", "new")],
            {"policy": {"min_ready_seconds": 61}},
            "Progressing",
        ),
        "not updated": ([pod("a")], {}, "Progressing"),
        "not ready": ([pod("a", "new", ready=False)], {}, "Progressing"),
        "second pod is not ready": ([pod("a", "new"), pod("a2", "new", ready=False)], {}, "Progressing"),
        "second pod is not updated": ([pod("a", "new"), pod("a2")], {}, "Progressing"),
        "second node is not updated": ([pod("a", "new"), pod("b")], {}, "Progressing"),
        "second node has no pod": ([pod("a", "new")], DAEMONS, "Progressing"),
        "another trial is open": ([pod("a", "new"), successor("a", update_id="older-0")], {}, "Progressing"),
        "offline": ([pod("a", "new")], {"nodes": {"a": OFFLINE}}, "Blocked"),
        "no pods": ([], {}, "Blocked"),
        "only a pinned node": ([pod("a", "new")], {"spec": {"pins": {"a": "new"}}}, "Blocked"),
        "paused": ([pod("a", "new")], {"spec": {"paused": True}}, "Paused"),
        "policy is missing": ([pod("a", "new")], {"policy": None, "age": 999}, "Blocked"),
        "pods are rejected": ([pod("a", "new")], {"refusal": "denied"}, "Blocked"),
        "soak of an earlier revision": (
            [pod("a")],
            {"status": CANARY_PASSED | {"revision": "older"}},
            "Progressing",
        ),
        "only node is unstable": ([pod("a", "new")], {"interruptions": 3} | TOLERANT, "RolledBack"),
        "failed after its soak": (
            [pod("a", "new")],
            {"interruptions": 3, "status": stored("a", "Updated", soaked=True)} | TOLERANT,
            "RolledBack",
        ),
        "already rolled back": ([pod("a", "new")], {"status": ROLLED_BACK | CANARY_PASSED}, "RolledBack"),
    },
)
def test_revision_becomes_stable_only_after_a_soak(pods, state, phase):
    status = planned(pods, **{"age": 60} | state).status
    assert (status.phase, status.stable_revision) == (phase, "new" if phase == "Complete" else "old")


def test_every_pod_of_a_node_must_soak():
    observed = observe([pod("a", "new"), pod("a2", "new")], age=60)
    assert plan(observed).status.phase == "Complete"
    observed.health["a2"] = observed.health["a2"]._replace(since=1)
    assert plan(observed).status.phase == "Progressing"


def test_finished_wave_is_stored_before_the_next_one_starts():
    result = planned([pod("a", "new"), pod("b")], policy={"waves": CANARY}, age=60)
    assert [wave.phase for wave in result.status.waves] == ["Complete", "Updating"]
    assert (result.status.phase, result.status.stable_revision, result.steps) == ("Progressing", "old", [])


def test_later_wave_does_not_finish_if_its_only_evidence_is_a_failure():
    status = CANARY_PASSED | stored("b", "Failed")
    assert (
        planned([pod("b")], policy={"waves": CANARY, "max_failures": 1}, status=status).status.phase
        == "RolledBack"
    )


@cases(
    "pods, state, reason",
    {
        "failed trial": ([pod("a"), successor("a", "RolledBack")], {}, "RolledBack"),
        "failed trial in place": ([in_place("a", "RolledBack")], {}, "RolledBack"),
        "failed trial of an earlier attempt": (
            [pod("a"), successor("a", "RolledBack")],
            {"spec": {"attempt": 1}},
            "",
        ),
        "failed download": ([announced("a", "DownloadFailed")], {}, "DownloadFailed"),
        "failed download of another update": (
            [announced("a", "DownloadFailed", update_id="older-0")],
            {},
            "",
        ),
        "deferred download": ([announced("a", "DownloadDeferred")], {}, ""),
        "never ready": ([pod("a", "new", ready=False)], {"age": 90}, "NotReady"),
        "not ready yet": ([pod("a", "new", ready=False)], {"age": 89}, ""),
        "ready for long": ([pod("a", "new")], {"age": 90}, ""),
        "old pod is not ready": ([pod("a", ready=False)], {"age": 90}, ""),
        "status is from an outage": ([pod("a", "new", **STALE_STATUS)], {"age": 90}, ""),
        "three interruptions": ([pod("a", "new")], {"interruptions": 3}, "Unstable"),
        "two interruptions": ([pod("a", "new")], {"interruptions": 2}, ""),
        "evicted": ([pod("a", "new", status={"phase": "Failed", "reason": "Evicted"})], {}, "PodFailed"),
        "evicted for the files of others": ([pod("a", "new", status=BYSTANDER)], {}, ""),
        "old pod was evicted": ([pod("a", status={"phase": "Failed", "reason": "Evicted"})], {}, ""),
        "port is still in use": (
            [pod("a", "new", status={"phase": "Failed", "reason": "NodePorts"})],
            {},
            "",
        ),
        "node shutdown": ([pod("a", "new", status={"phase": "Failed", "reason": "NodeShutdown"})], {}, ""),
        "stopped for another trial": (
            [pod("a", "new", ready=False), successor("a", update_id="older-0")],
            {"age": 90},
            "",
        ),
        "recorded": ([pod("a")], {"status": stored("a", "Failed", reason="Earlier")}, "Earlier"),
        "retried": (
            [pod("a")],
            {"status": stored("a", "Failed", reason="Earlier"), "spec": {"attempt": 1}},
            "",
        ),
        "pinned": ([announced("a", "DownloadFailed")], {"spec": {"pins": {"a": "new"}}}, ""),
    },
)
def test_failure_of_the_new_revision_rolls_all_nodes_back(pods, state, reason):
    result = planned([*pods, pod("b")], **state)
    status = result.status
    assert "".join(node.reason for node in status.nodes if node.state == "Failed") == reason
    expected = ("RolledBack", ("new",), "old") if reason else (status.phase, (), "new")
    assert (status.phase, status.withdrawn_revisions, result.revisions["b"]) == expected


@pytest.mark.parametrize(
    ("budget", "phase"),
    [(1, "RolledBack"), (2, "Progressing"), ("66%", "RolledBack"), ("67%", "Progressing")],
)
def test_failure_budget_is_rounded_down_and_failed_nodes_keep_the_old_revision(budget, phase):
    pods = [announced("a", "DownloadFailed"), announced("b", "DownloadFailed"), pod("c")]
    result = planned(pods, policy={"max_failures": budget})
    assert (result.status.phase, result.revisions["a"]) == (phase, "old")


def test_failed_node_keeps_its_revision_after_the_rollout_is_complete():
    status = stored("a", "Failed") | {"phase": "Complete", "stable_revision": "new"}
    result = planned([pod("a"), pod("b", "new")], status=status, spec={"aborted_revision": "new"}, **TOLERANT)
    assert (result.status.phase, result.revisions) == ("Complete", {"a": "old", "b": "new"})


@cases(
    "revision, state, goal",
    {
        "update": ("old", {}, ("new", WINDOW)),
        "rollback": ("new", {"status": ROLLED_BACK}, ("old", None)),
        "rollback during a pause": ("new", {"status": ROLLED_BACK, "spec": {"paused": True}}, ("old", None)),
        "tolerated failure": ("new", {"status": stored("a", "Failed")}, ("old", None)),
        "undo": ("new", {"revision": "old"}, ("old", None)),
        "superseded revision during a rollback": ("older", {"status": ROLLED_BACK}, ("old", WINDOW)),
        "update from a withdrawn revision": (
            "older",
            {"status": {"withdrawn_revisions": ("older",)}},
            ("old", None),
        ),
    },
)
def test_only_a_return_from_a_bad_revision_ignores_the_window(revision, state, goal):
    (step,) = planned(
        [pod("a", revision)], policy={"maintenance_window": WINDOW, "max_failures": 1}, **state
    ).steps
    assert (step.goal.revision, step.goal.window) == goal


@cases(
    "first, state, expected",
    {
        "usable": (pod("a", "new"), {}, {"a2": "SWITCH"}),
        "paused": (pod("a", "new"), {"spec": {"paused": True}}, {}),
        "offline": (pod("a", "new"), {"nodes": {"a": OFFLINE}}, {}),
        "status is from an outage": (pod("a", "new", **STALE_STATUS), {}, {}),
    },
)
def test_partly_updated_node_neither_continues_nor_reverts_while_it_must_wait(first, state, expected):
    assert actions(planned([first, announced("a2")], max_unavailable=2, **state)) == expected


@cases(
    "others, state, phase",
    {
        "no pod can start": ([], {}, "Complete"),
        "one pod runs": ([pod("b")], {}, "Progressing"),
        "one pod starts after a boot": ([pod("b", waiting="ContainerCreating")], {}, "Progressing"),
        "one pod is being recreated": (
            [],
            {"status": {"revision": "old", "replacements": {"b": "b"}}},
            "Progressing",
        ),
        "partition hides pods": ([], {"has_excluded_pods": True}, "Progressing"),
    },
)
def test_waves_are_skipped_only_if_nothing_runs(others, state, phase):
    result = planned([pod("a", waiting="ErrImagePull"), *others], **{"status": {"revision": "old"}} | state)
    assert (result.status.phase, result.status.stable_revision) == (
        phase,
        "new" if phase == "Complete" else "old",
    )


@cases(
    "pods, stable",
    {
        "majority": ([pod("a", "older"), pod("b"), pod("c")], "old"),
        "ready pods first": ([pod("a"), pod("b", "new", ready=False), pod("c", "new", ready=False)], "old"),
        "tie": ([pod("a"), pod("b", "new")], "old"),
        "not in the history": ([pod("a", "older"), pod("b", "gone"), pod("c", "gone")], "older"),
    },
)
def test_workload_without_a_stable_revision_gets_one_that_works(pods, stable):
    assert planned(pods, status={"revision": "", "stable_revision": ""}).status.stable_revision == stable


@cases(
    "first, state, expected",
    {
        "recreated": (announced("a"), NO_TRIALS, {"a": "a"}),
        "switched": (announced("a"), {}, {}),
        "updated database": (pod("a", "new"), ORDERED, {"a": "a"}),
    },
)
def test_node_of_a_pod_is_recorded_if_its_replacement_needs_the_new_revision(first, state, expected):
    assert planned([first, pod("b")], policy={"waves": CANARY}, **state).status.replacements == expected


@pytest.mark.parametrize(
    ("revision", "reason", "node", "is_recreated"),
    [
        ("new", "Unschedulable", "", True),
        ("old", "Unschedulable", "", False),
        ("new", "", "", False),
        ("new", "Unschedulable", "a", False),
    ],
)
def test_new_pod_that_fits_on_no_node_returns_to_the_stable_revision(revision, reason, node, is_recreated):
    conditions = [{"type": "PodScheduled", "status": "False", "reason": reason}]
    unplaced = pod("x", revision, waiting="-", spec={"nodeName": node}, conditions=conditions)
    assert [step.goal.revision for step in planned([unplaced]).steps] == ["old"] * is_recreated


@pytest.mark.parametrize(
    ("ready", "age", "delay"),
    [(True, 1, 9), (True, 10, 50), (True, 3660, None), (False, 1, 29), (False, 30, 30), (False, 60, 30)],
)
def test_rollout_is_planned_again_at_the_next_deadline(ready, age, delay):
    assert planned([pod("a", "new", ready=ready)], age=age).requeue_after == delay


@pytest.mark.parametrize(("recreated_for", "revision"), [("new", "new"), ("superseded", "old")])
def test_pod_that_was_deleted_for_a_superseded_revision_waits_for_its_wave(recreated_for, revision):
    status = stored("b", "Switching") | {"replacements": {"b": "b"}, "revision": recreated_for}
    result = planned([pod("a")], nodes={"b": {}}, policy={"waves": CANARY}, status=status, missing=1)
    assert result.revisions["b"] == revision


@pytest.mark.parametrize(("pressure", "revision"), [("True", "old"), ("False", "new")])
def test_node_that_rejects_pods_gets_no_pod_of_the_new_revision(pressure, revision):
    nodes = {"a": {"conditions": [{"type": "DiskPressure", "status": pressure}]}}
    assert planned([pod("b")], nodes=nodes, **DAEMONS).revisions["a"] == revision


def test_lost_canary_keeps_its_place_in_later_plans():
    status = stored("a", "Switching")
    for _ in range(3):
        result = planned([pod("b")], nodes={"a": OFFLINE}, policy={"waves": CANARY}, status=status)
        assert result.revisions["b"] == "old"
        status = {"nodes": result.status.nodes}


def test_partly_updated_node_is_rolled_back_outside_the_window():
    (step,) = planned(
        [pod("a"), pod("a2", "new")], policy={"maintenance_window": WINDOW}, status=ROLLED_BACK
    ).steps
    assert step.goal.window is None


@cases(
    "state",
    {
        "later wave": {},
        "pinned": {"spec": {"pins": {"b": "old"}}},
        "next rollout": {"status": {"revision": "older"}},
    },
)
def test_node_leaves_a_revision_that_has_not_failed_only_in_the_window(state):
    result = planned(
        [pod("a"), pod("b", "older")], policy={"waves": CANARY, "maintenance_window": WINDOW}, **state
    )
    assert [step.goal.window for step in result.steps] == [WINDOW, WINDOW]


def test_mistyped_pin_does_not_change_the_revision_of_its_node():
    assert planned([pod("a", "older")], spec={"pins": {"a": "typo"}}).revisions == {"a": "older"}


def test_pin_does_not_hide_that_its_node_is_offline():
    (node,) = planned([pod("a")], spec={"pins": {"a": "old"}}, nodes={"a": OFFLINE}).status.nodes
    assert (node.state, node.reason) == ("Pinned", "NodeOffline")


def test_retry_does_not_undo_the_waves_that_are_open():
    result = planned(
        [pod("a", "new"), pod("b")], policy={"waves": CANARY}, status=CANARY_PASSED, spec={"attempt": 1}
    )
    assert result.revisions == {"a": "new", "b": "new"}


@pytest.mark.parametrize(
    ("pods", "state"),
    [([pod("a", "new")], "Updated"), ([pod("a", "new", ready=False)], "Switching"), ([], "Switching")],
)
def test_node_is_shown_as_updated_only_while_its_new_pod_is_ready(pods, state):
    assert planned(pods, **DAEMONS).status.nodes[0].state == state


@pytest.mark.parametrize(
    ("cause", "state"), [("RegistryUnreachable", "Waiting"), ("ImageNotFound", "Failed")]
)
def test_node_that_catches_up_without_an_old_pod_does_not_fail_because_of_its_registry(cause, state):
    condition = {"type": "cause.edgekube.io/main", "status": "True", "reason": cause}
    pods = [pod("a", "new", waiting="ErrImagePull", conditions=[condition]), pod("b", "new")]
    status = stored("a", "Switching", fallback_revision="old")
    status |= {"phase": "Complete", "stable_revision": "new", "tested_revision": "new"}
    result = planned(pods, status=status, age=90, **DAEMONS)
    assert (result.status.nodes[0].state, result.revisions["a"]) == (state, "old")


def test_failed_node_returns_to_the_stable_revision_if_the_previous_one_is_gone():
    status = stored("a", "Failed", fallback_revision="deleted") | {"tested_revision": "deleted"}
    assert planned([pod("a"), pod("b")], status=status, **TOLERANT).revisions["a"] == "old"


def test_pod_misses_its_ready_timeout_only_if_its_node_still_responds():
    observed = observe([pod("a", "new", waiting="ContainerCreating"), announced("b")], age=90)
    assert plan(observed).status.phase == "RolledBack"
    result = plan(replace(observed, responded=frozenset("b")))
    assert (result.status.phase, result.pings, actions(result)) == ("Progressing", {"a"}, {})


def test_wave_ends_only_when_the_nodes_of_earlier_waves_have_responded_too():
    observed = observe(
        [pod("a", "new"), pod("b", "new")], policy={"waves": CANARY}, status=CANARY_PASSED, age=60
    )
    assert plan(observed).status.phase == "Complete"
    result = plan(replace(observed, responded=frozenset("b")))
    assert (result.status.phase, result.pings) == ("Progressing", {"a", "b"})


@pytest.mark.parametrize(("age", "phase"), [(59, "Progressing"), (60, "Complete")])
def test_first_node_that_returns_from_an_outage_does_not_finish_its_wave_at_once(age, phase):
    status = stored("a", "Offline", soaked=True)
    assert (
        planned([pod("a", "new"), pod("b")], nodes={"b": OFFLINE}, status=status, age=age).status.phase
        == phase
    )


@cases(
    "status",
    {"later wave": {}, "next rollout": {"revision": "old", "phase": "Complete"}, "rollback": ROLLED_BACK},
)
def test_node_that_has_missed_the_stable_revision_does_not_get_it_outside_a_budget(status):
    behind = stored("b", "Offline", fallback_revision="older")
    result = planned([pod("a"), pod("b", "older")], policy={"waves": CANARY}, status=status | behind)
    assert result.revisions["b"] == "older"


def test_revision_that_became_stable_without_a_pod_can_still_be_undone():
    status = planned([], status={"revision": "old", "phase": "Complete"}).status
    assert status.phase == "Complete"
    result = planned([pod("a", "new", ready=False)], status=asdict(status), age=90)
    assert (result.revisions, result.status.phase, result.status.stable_revision) == (
        {"a": "old"},
        "RolledBack",
        "old",
    )


@pytest.mark.parametrize(("age", "window"), [(39, WINDOW), (40, None)])
def test_pod_that_is_down_needs_no_window(age, window):
    policy = {"maintenance_window": WINDOW, "ready_timeout_seconds": 40}
    (step,) = planned([pod("a", ready=False)], policy=policy, age=age).steps
    assert step.goal.window == window


@pytest.mark.parametrize(("age", "expected"), [(59, {}), (60, {"a": "SWITCH_IN_PLACE"})])
def test_pod_that_stays_unready_after_a_canceled_trial_does_not_block_its_own_fix(age, expected):
    observed = observe([announced("a", ready=False)], age=age, owner=owner("StatefulSet"))
    observed.health["a"] = observed.health["a"]._replace(excused_until=120, may_leave_trial=True)
    assert actions(plan(observed)) == expected


@pytest.mark.parametrize(("revision", "windows"), [("old", [WINDOW]), ("new", [None, None])])
def test_promoted_revision_skips_the_waves_and_the_window(revision, windows):
    policy = {"waves": CANARY, "maintenance_window": WINDOW}
    result = planned([pod("a"), pod("b")], policy=policy, spec={"promoted_revision": revision})
    assert [step.goal.window for step in result.steps] == windows


@pytest.mark.parametrize(
    ("unaffected", "canaries", "phase"), [("a", ["b"], "Progressing"), ("ab", [], "Complete")]
)
def test_node_that_a_change_does_not_affect_cannot_be_its_canary(unaffected, canaries, phase):
    result = planned(
        [pod("a"), pod("b")],
        policy={"waves": CANARY},
        is_same_on=lambda node, first, second: first == second or node in unaffected,
    )
    assert [node.name for node in result.status.nodes if node.wave] == canaries
    assert result.status.phase == phase


@cases(
    "pods, seconds, reason",
    {
        "trial does not begin": ([pod("a"), successor("a", "Waiting")], 220, "Stalled"),
        "within the deadline": ([pod("a"), successor("a", "Waiting")], 219, ""),
        "node does not answer": ([announced("a", "")], 220, "Stalled"),
        "closed window": ([announced("a", "OutsideWindow")], 220, ""),
    },
)
def test_rollout_without_progress_is_reported(pods, seconds, reason):
    assert plan(replace(observe(pods), idle_seconds=seconds)).status.reason == reason


@pytest.mark.parametrize(("age", "revision"), [(89, "new"), (90, "old")])
def test_node_leaves_a_superseded_revision_that_fails_without_waiting_for_the_next_download(age, revision):
    assert planned([pod("a", "older", ready=False)], age=age).revisions == {"a": revision}


def test_fix_reaches_a_node_whose_fallback_no_longer_works():
    status = {"withdrawn_revisions": ("older",)}
    pods = [pod("a", "older"), successor("a", "RolledBack", update_id="old-0")]
    for expected in ("old", "new", "new"):
        result = planned(pods, status=status)
        assert result.revisions == {"a": expected}
        status["nodes"] = result.status.nodes
        pods = pods[:1]


def test_new_pod_that_lands_on_a_node_of_a_later_wave_stays_but_releases_no_other_pod():
    status = stored("b", "Pending", wave="rest")
    pods = [pod("a", "new"), pod("b", "new"), pod("b2")]
    for _ in range(2):
        result = planned(pods, policy={"waves": CANARY}, status=status)
        assert not result.steps
        status = {"nodes": result.status.nodes}
    status["waves"] = CANARY_PASSED["waves"]
    assert actions(planned(pods, policy={"waves": CANARY}, status=status)) == {"b2": "DOWNLOAD"}


@cases(
    "nodes",
    {
        "later pod is offline": {"c": OFFLINE},
        "earlier pod cannot be updated": {"a": {"conditions": [{"type": "DiskPressure", "status": "True"}]}},
    },
)
def test_ordered_statefulset_waits_only_for_an_earlier_pod_that_is_offline(nodes):
    result = planned([pod("a"), announced("b"), pod("c")], nodes=nodes, **ORDERED | NO_TRIALS)
    assert actions(result).get("b") == "RECREATE"


@cases(
    "pods, state, canary",
    {
        "healthy": ([pod("b")], PARALLEL, "a"),
        "broken pod of a StatefulSet": ([pod("b", ready=False)], PARALLEL, "b"),
        "trial of a superseded revision": ([pod("b"), successor("b", update_id="older-0")], {}, "b"),
        "broken pod of a Deployment": ([pod("b", ready=False)], {}, "a"),
        "daemon without a pod": ([], DAEMONS, "a"),
    },
)
def test_canary_is_a_node_that_is_already_disturbed(pods, state, canary):
    nodes = planned([pod("a"), *pods], policy={"waves": CANARY}, age=90, **state).status.nodes
    assert [node.name for node in nodes if node.wave == "canary"] == [canary]


@pytest.mark.parametrize(("max_unavailable", "canary"), [(1, "b"), (2, "a")])
def test_broken_pod_replaces_a_selected_canary_that_it_blocks(max_unavailable, canary):
    selector = meta_v1.LabelSelector(match_labels={"canary": "yes"})
    result = planned(
        [pod("a"), pod("b", ready=False)],
        policy={"waves": (Wave(name="canary", nodes=1, node_selector=selector),)},
        nodes={"a": {"labels": {"canary": "yes"}}},
        age=90,
        max_unavailable=max_unavailable,
        **PARALLEL,
    )
    assert [node.name for node in result.status.nodes if node.wave == "canary"] == [canary]


@cases("may_leave_trial, phase", {"canceled trial": (True, "RolledBack"), "boot": (False, "Progressing")})
def test_only_a_boot_excuses_a_crash_loop(may_leave_trial, phase):
    observed = observe([pod("a", "new", waiting="CrashLoopBackOff"), pod("b")], age=30)
    excused = observed.health["a"]._replace(excused_until=120, may_leave_trial=may_leave_trial)
    assert plan(replace(observed, health=observed.health | {"a": excused})).status.phase == phase


@cases("excused_until, count", {"starting after a boot": (120, 1), "not ready for no known reason": (0, 2)})
def test_pods_that_are_only_starting_obey_max_unavailable(excused_until, count):
    observed = observe([announced("a", ready=False), announced("b", ready=False)])
    health = {uid: each._replace(excused_until=excused_until) for uid, each in observed.health.items()}
    assert len(plan(replace(observed, health=health)).steps) == count


@pytest.mark.parametrize(("reason", "revision"), [("NodeOffline", "old"), ("OfflineAfterSwitch", "new")])
def test_outage_does_not_change_the_revision_that_a_deleted_pod_gets(reason, revision):
    status = stored("b", "Offline", reason=reason) | {"replacements": {"b": "b"}}
    result = planned([pod("a", "new")], policy={"waves": CANARY}, status=status, missing=1)
    assert result.revisions["b"] == revision


def test_deadline_is_not_lost_to_rounding():
    observed = observe([pod("a", "new")], age=10.1 + 60)
    observed = replace(observed, health={"a": observed.health["a"]._replace(since=10.1)})
    assert observed.now - 10.1 < 60
    assert plan(observed).status.nodes[0].soaked


@pytest.mark.parametrize(
    ("new_spec", "phase"), [({}, "Progressing"), ({"nodeSelector": {"a": "b"}}, "RolledBack")]
)
def test_pod_without_a_node_fails_its_revision_only_if_that_changes_the_placement(new_spec, phase):
    waiting = pod("a", "new", ready=False, spec={"nodeName": ""}, status={"phase": "Pending"})
    assert planned([preferring_node(waiting, "a")], age=100, new_spec=new_spec).status.phase == phase


def test_rollback_names_the_cause_of_a_failed_pull():
    condition = {"type": "cause.edgekube.io/main", "status": "True", "reason": "ImageTagMoved"}
    result = planned([pod("a", "new", waiting="ImagePullBackOff", conditions=[condition])], age=100)
    assert "(ImageTagMoved)" in result.status.message


@cases(
    "age, health, window",
    {
        "starting": (59, {}, WINDOW),
        "out of service": (60, {}, None),
        "after a canceled trial": (60, {"excused_until": 120, "may_leave_trial": True}, None),
        "after a boot": (119, {"excused_until": 120}, WINDOW),
        "long after a boot": (120, {"excused_until": 120}, None),
    },
)
def test_pod_that_has_never_been_ready_needs_no_window(age, health, window):
    policy = {"maintenance_window": WINDOW, "ready_timeout_seconds": 300}
    observed = observe([pod("a", ready=False)], age=age, policy=policy)
    observed.health["a"] = observed.health["a"]._replace(**health)
    (step,) = plan(observed).steps
    assert step.goal.window == window


@cases(
    "first, phase, stable",
    {"has worked": (pod("a", "new"), "Complete", "new"), "has never worked": (pod("a"), "RolledBack", "old")},
)
def test_failed_catch_up_stops_further_nodes_but_withdraws_no_revision_that_has_worked(first, phase, stable):
    status = COMPLETE | stored("a", "Updated", soaked=phase == "Complete")
    result = planned([first, announced("b", "DownloadFailed"), pod("c")], status=status)
    assert (result.status.phase, result.status.reason) == (phase, "TooManyFailures")
    assert result.revisions == {"a": stable, "b": "old", "c": "old"}


@pytest.mark.parametrize(("tested", "stable"), [("old", "old"), ("deleted", "new"), ("", "new")])
def test_revision_without_waves_is_rolled_back_only_to_one_that_exists(tested, stable):
    status = COMPLETE | stored("a", "Failed") | {"tested_revision": tested}
    assert planned([pod("a", "new", ready=False)], status=status).status.stable_revision == stable


@pytest.mark.parametrize(("status", "updated"), [({}, "a"), (COMPLETE, "ab")])
def test_nodes_catch_up_without_waves(status, updated):
    result = planned([pod("a"), pod("b")], policy={"waves": CANARY}, status=status)
    assert actions(result) == dict.fromkeys(updated, "DOWNLOAD")


@cases(
    "pods, spec",
    {"its pod is deleted": ([], {}), "it is pinned": ([pod("a", "new")], {"pins": {"a": "new"}})},
)
def test_member_of_a_finished_wave_cannot_return_as_the_success_of_a_later_one(pods, spec):
    state = {"policy": {"waves": CANARY}, "nodes": {"b": OFFLINE}, "age": 60}
    status = CANARY_PASSED
    for _ in range(2):
        status = asdict(planned([*pods, pod("b")], status=status, spec=spec, **state).status)
    assert status["former_waves"] == {"a": "canary"}
    after = planned([pod("a", "new"), pod("b")], status=status, **state).status
    assert [each.wave for each in after.nodes] == ["canary", "rest"]
    assert (after.phase, after.former_waves) == ("Blocked", {})


@cases(
    "changes",
    {
        "the wave has not finished": {"waves": (WaveStatus(name="canary", phase="Soaking"),)},
        "the rollout has ended": ROLLED_BACK,
        "another rollout begins": {"revision": "older", "former_waves": {"c": "canary"}},
        "the node is deleted": {"nodes": (), "former_waves": {"gone": "canary"}},
    },
)
def test_former_wave_is_forgotten(changes):
    status = CANARY_PASSED | changes
    assert not planned([pod("b")], policy={"waves": CANARY}, status=status).status.former_waves


def test_rollout_ends_if_only_finished_waves_remain():
    waves = (WaveStatus(name="rest", phase="Complete"), WaveStatus(name="server/b", phase="Updating"))
    assert planned([pod("a", "new")], status={"waves": waves}, age=60).status.phase == "Complete"


@cases(
    "revision, spec, state, is_recorded",
    {
        "current revision": ("new", HOST_DATA, {}, True),
        "superseded revision": ("older", HOST_DATA, {"revisions": {"old": 1, "older": 2, "new": 3}}, True),
        "stable revision": ("old", HOST_DATA, {}, False),
        "no data": ("new", {}, {}, False),
        "rolled back": ("new", HOST_DATA, {"status": ROLLED_BACK}, False),
        "no node": ("new", HOST_DATA | {"nodeName": ""}, {}, False),
        "pinned after the rollout": (
            "new",
            HOST_DATA,
            {"status": COMPLETE, "spec": {"pins": {"a": "old"}}},
            True,
        ),
        "daemon": ("new", HOST_DATA, DAEMONS, False),
    },
)
def test_replacement_inherits_the_node_whose_files_a_newer_revision_wrote(revision, spec, state, is_recorded):
    assert ("a" in planned([pod("a", revision, spec=spec)], **state).status.replacements) is is_recorded


@cases(
    "state, witnesses",
    {
        "soaking": ({}, {"a"}),
        "offline": ({"nodes": {"a": OFFLINE}}, set()),
        "failed": ({"status": stored("a", "Failed")}, set()),
        "pinned": ({"spec": {"pins": {"a": "new"}}}, set()),
    },
)
def test_recreation_waits_only_for_responses_from_nodes_that_are_soaking(state, witnesses):
    assert planned([pod("a", "new"), pod("b")], age=10, **TOLERANT | state).witnesses == witnesses


@pytest.mark.parametrize(("revision", "pings"), [("new", {"a"}), ("old", set())])
def test_one_overdue_new_pod_is_enough_to_check_its_node(revision, pings):
    observed = observe([pod("a", revision, waiting="ContainerCreating"), pod("a2")], age=90)
    assert plan(replace(observed, responded=frozenset())).pings == pings


@cases("node, phase", {"online": ({}, "Complete"), "offline": (OFFLINE, "Blocked")})
def test_soaked_node_is_a_success_only_while_it_is_online(node, phase):
    state = {"status": stored("a", "Updated", soaked=True), "nodes": {"a": node}}
    assert planned([pod("a", "new")], age=60, **TOLERANT | state).status.phase == phase


@pytest.mark.parametrize(("since", "phase"), [(0, "Complete"), (1, "Progressing")])
def test_soaked_node_is_a_success_only_if_all_its_pods_have_been_ready_for_a_minute(since, phase):
    observed = observe([pod("a", "new"), pod("a2", "new")], status=CANARY_PASSED, age=60)
    observed.health["a2"] = observed.health["a2"]._replace(since=since)
    assert plan(observed).status.phase == phase


@cases(
    "annotations, phase",
    {"normal": ({}, "Blocked"), "intermittent": ({"edgekube.io/connection": "intermittent"}, "Progressing")},
)
def test_offline_wave_is_reported_unless_its_outages_are_normal(annotations, phase):
    assert planned([pod("a")], nodes={"a": OFFLINE | {"annotations": annotations}}).status.phase == phase


@cases(
    "pods, wave, expected",
    {
        "member of the open wave": ([pod("b2")], "canary", {"b2": "DOWNLOAD"}),
        "fully updated": ([], "rest", {}),
        "on trial": ([pod("b2"), successor("b2")], "rest", {}),
        "only received a pod": ([pod("b2")], "rest", {"a": "DOWNLOAD"}),
        "received a pod in the next wave": ([pod("b2")], "early", {"a": "DOWNLOAD"}),
    },
)
def test_node_that_has_switched_uses_up_a_place_in_the_open_wave(pods, wave, expected):
    state = {"policy": {"waves": (*CANARY, Wave(name="early"))}, "status": stored("b", "Pending", wave=wave)}
    assert actions(planned([pod("a"), pod("b", "new"), *pods], **state)) == expected


@cases(
    "state, action",
    {
        "works": ({}, None),
        "aborted": ({"spec": {"aborted_revision": "new"}}, "DOWNLOAD"),
        "failed": ({"interruptions": 3}, "DOWNLOAD"),
        "pinned": ({"spec": {"pins": {"b": "old"}}}, "DOWNLOAD"),
    },
)
def test_new_pod_on_a_node_of_a_later_wave_can_go_back(state, action):
    fleet = {"policy": {"waves": CANARY, "max_failures": 1}, "status": stored("b", "Pending", wave="rest")}
    assert actions(planned([pod("a"), pod("b", "new"), pod("b2")], **fleet | state)).get("b") == action


@cases(
    "other, state, window",
    {
        "node has begun to switch": (pod("a2", "new"), {}, WINDOW),
        "other pod is out of service": (pod("a2", ready=False), {"age": 60}, WINDOW),
        "rollout was just aborted": (pod("a2", "new"), {"spec": {"aborted_revision": "new"}}, None),
        "pinned": (pod("a2", "new"), {"spec": {"pins": {"a": "old"}}, "status": ROLLED_BACK}, WINDOW),
        "other pod is down": (pod("a2", ready=False), {"age": 90}, None),
        "pinned revision is down": (
            pod("a2", "older", ready=False),
            {"age": 90, "spec": {"pins": {"a": "older"}}},
            WINDOW,
        ),
    },
)
def test_window_protects_a_working_pod_unless_it_is_rolled_back(other, state, window):
    result = planned([pod("a"), other], policy={"maintenance_window": WINDOW}, **state)
    assert {step.goal.window for step in result.steps} == {window}
    assert result.recovering == (set() if window else {"a"})


@cases(
    "state, is_untested, may_reboot",
    {
        "its wave is open": ({}, True, True),
        "it waits for its wave": ({"policy": {"waves": CANARY}}, False, False),
        "pinned": ({"status": COMPLETE, "spec": {"pins": {"b": "old"}}}, False, False),
    },
)
def test_only_an_update_checks_the_connection_and_may_reboot(state, is_untested, may_reboot):
    goals = {step.replica.node: step.goal for step in planned([pod("a"), pod("b", "older")], **state).steps}
    assert (goals["b"].is_untested, goals["b"].may_reboot) == (is_untested, may_reboot)


@cases(
    "revision, status, ready, windows",
    {
        "update": ("old", {}, True, [WINDOW]),
        "rollback": ("new", ROLLED_BACK, True, [None]),
        "rollback of a starting pod": ("new", ROLLED_BACK, False, [None]),
    },
)
def test_change_to_a_machine_is_rolled_back_at_once(revision, status, ready, windows):
    metadata = meta_v1.ObjectMeta(namespace="kube-system", name="host-changes")
    carrier = apps_v1.DaemonSet(metadata=metadata, spec=owner("DaemonSet").spec)
    state = {"owner": carrier, "status": status, "policy": {"maintenance_window": WINDOW}}
    assert [step.goal.window for step in planned([pod("a", revision, ready=ready)], **state).steps] == windows


@pytest.mark.parametrize(("paused", "expected"), [(False, {"b": "DOWNLOAD"}), (True, {})])
def test_pin_takes_effect_while_a_node_is_lost_but_not_during_a_pause(paused, expected):
    spec = {"pins": {"b": "old"}, "paused": paused}
    assert actions(planned([pod("a", "new"), pod("b", "new")], nodes={"a": OFFLINE}, spec=spec)) == expected


@cases("state, action", {"ordered": (ORDERED, None), "parallel": (PARALLEL, "RECREATE")})
def test_ordered_statefulset_keeps_a_pod_between_two_offline_ones(state, action):
    nodes = {"a": OFFLINE, "c": OFFLINE}
    result = planned([pod("a"), announced("b"), pod("c")], nodes=nodes, **state | NO_TRIALS)
    assert actions(result).get("b") == action


@cases(
    "others, state, continues",
    {
        "terminating": ([pod("c", deletion_timestamp=TIME)], PARALLEL, False),
        "terminating on an offline node": ([pod("a", deletion_timestamp=TIME)], PARALLEL, True),
        "terminating on a deleted node": ([pod("x", deletion_timestamp=TIME)], PARALLEL, True),
        "deleted for the update of an offline node": ([], OWED, True),
        "missing from a Deployment": ([], {}, True),
    },
)
def test_pod_that_may_never_return_does_not_use_up_max_unavailable(others, state, continues):
    result = planned([*others, announced("b")], nodes={"a": OFFLINE}, missing=1, **state)
    assert ("b" in actions(result)) is continues


def test_rollout_is_planned_again_in_time_to_name_the_node_that_is_stalled():
    observed = observe([announced("a"), pod("b"), successor("b", "Waiting")], age=9999)
    assert plan(replace(observed, idle_seconds=200)).requeue_after == 20
    assert "Node b makes no progress" in plan(replace(observed, idle_seconds=220)).status.message


@pytest.mark.parametrize(("revision", "goal"), [("older", "older"), ("deleted", "old")])
def test_mistyped_pin_never_requires_a_revision_that_is_gone(revision, goal):
    assert planned([pod("a", revision)], spec={"pins": {"a": "typo"}}).revisions == {"a": goal}


@cases(
    "state, pings",
    {
        "end of the soak": ({"age": 60}, {"a"}),
        "during the soak": ({"age": 59}, set()),
        "end of the wave": ({"age": 60, "status": CANARY_PASSED}, {"a"}),
        "paused": ({"age": 60, "status": CANARY_PASSED, "spec": {"paused": True}}, set()),
        "catching up": ({"status": COMPLETE}, set()),
    },
)
def test_node_is_not_pinged_early_because_its_response_would_count_later(state, pings):
    assert plan(replace(observe([pod("a", "new")], **state), responded=frozenset())).pings == pings


@pytest.mark.parametrize(("since", "pings"), [(0, {"a"}), (30, set())])
def test_node_that_kept_rebooting_is_pinged_only_when_all_its_pods_have_soaked(since, pings):
    observed = observe([pod("a", "new"), pod("a2", "new")], age=60)
    observed.health["a"] = observed.health["a"]._replace(early_boots=3, since=since)
    assert plan(replace(observed, responded=frozenset())).pings == pings


@pytest.mark.parametrize(
    ("ready", "age", "witnesses"), [(True, 10, {"a"}), (True, 9, set()), (False, 10, set())]
)
def test_response_releases_a_recreation_only_after_the_new_pod_is_available(ready, age, witnesses):
    assert planned([pod("a", "new", ready=ready)], age=age).witnesses == witnesses


@pytest.mark.parametrize(("soaked", "phase"), [(True, "Complete"), (False, "Progressing")])
def test_empty_wave_relies_only_on_a_node_that_has_passed_its_soak(soaked, phase):
    status = CANARY_PASSED | stored("a", "Updated", wave="canary", soaked=soaked)
    policy = {"waves": CANARY, "soak_seconds": 600}
    assert planned([pod("a", "new")], policy=policy, status=status, age=60).status.phase == phase


def test_pin_takes_effect_after_a_rollback():
    state = {"status": ROLLED_BACK | stored("a", "Failed"), "spec": {"pins": {"b": "older"}}}
    assert actions(planned([pod("a"), pod("b")], **state)) == {"b": "DOWNLOAD"}


def test_rollback_is_recorded_only_once():
    status = planned([pod("a")], status=ROLLED_BACK | stored("a", "Failed")).status
    assert status.withdrawn_revisions == ("new",)


@cases(
    "others, action",
    {
        "withdrawn revision": ([pod("b2", "older")], "DOWNLOAD"),
        "passed trial": ([pod("b2"), successor("b2", "Committed")], "COMMIT"),
    },
)
def test_new_pod_on_a_node_of_a_later_wave_does_not_hinder_the_other_pods_there(others, action):
    status = stored("b", "Pending", wave="rest") | {"withdrawn_revisions": ("older",)}
    result = planned([pod("a", "new"), pod("b", "new"), *others], policy={"waves": CANARY}, status=status)
    assert actions(result) == {"b2": action}


@cases(
    "state, phase",
    {
        "no obstacle": ({}, "Progressing"),
        "policy is missing": ({"policy": None}, "Blocked"),
        "nodes are offline": (DAEMONS | {"nodes": {"a": OFFLINE, "b": OFFLINE}}, "Blocked"),
    },
)
def test_deferred_waves_do_not_hide_that_a_rollout_is_blocked(state, phase):
    assert planned([], missing=2, status={"waves_deferred": True}, **state).status.phase == phase


def test_broken_pod_does_not_open_a_wave_to_other_unselected_nodes():
    selector = meta_v1.LabelSelector(match_labels={"canary": "yes"})
    result = planned(
        [pod("a"), pod("b", ready=False), pod("c")],
        policy={"waves": (Wave(name="canary", nodes=2, node_selector=selector),)},
        nodes={"c": {"labels": {"canary": "yes"}}},
        age=90,
        **PARALLEL,
    )
    assert result.revisions == {"a": "old", "b": "new", "c": "new"}


def test_soak_from_before_an_edit_does_not_pass_the_first_wave():
    status = stored("a", "Updated", soaked=True, carried_over=True)
    result = planned([pod("a", "new"), pod("b"), pod("c")], policy={"waves": CANARY}, status=status, age=60)
    assert (result.status.waves[0].phase, actions(result)) == ("Updating", {"b": "DOWNLOAD"})


@pytest.mark.parametrize(("tested", "revision"), [("old", "old"), ("", "new")])
def test_node_goes_back_before_a_fix_only_if_a_revision_has_worked(tested, revision):
    status = {"tested_revision": tested, "withdrawn_revisions": ("older",)}
    assert planned([pod("a", "older")], status=status).revisions == {"a": revision}


@cases(
    "pods, revision",
    {
        "its trial has begun": ([pod("b", "older"), successor("b")], "new"),
        "no trial": ([pod("b", "older")], "older"),
        "trial of another update": ([pod("b", "older"), successor("b", update_id="other-0")], "older"),
        "no pod": ([], "older"),
    },
)
def test_unaffected_node_does_not_begin_to_catch_up_during_a_rollout(pods, revision):
    result = planned(
        [pod("a"), *pods],
        status=stored("b", "Pending", fallback_revision="older"),
        is_same_on=lambda node, *pair: node == "b" and "older" not in pair,
        **DAEMONS,
    )
    assert result.revisions["b"] == revision


@pytest.mark.parametrize(("soaked", "revision"), [(True, "new"), (False, "old")])
def test_node_that_has_soaked_is_not_downgraded_if_it_returns_without_its_pod(soaked, revision):
    status = stored("b", "Offline", reason="NodeOffline", soaked=soaked)
    assert planned([pod("a"), successor("a")], status=status, **DAEMONS).revisions["b"] == revision


@cases(
    "node, phase",
    {
        "offline": (OFFLINE, "Progressing"),
        "full disk": ({"conditions": [{"type": "DiskPressure", "status": "True"}]}, "Blocked"),
    },
)
def test_intermittent_connection_explains_no_other_obstacle_of_a_wave(node, phase):
    shop = node | {"annotations": {"edgekube.io/connection": "intermittent"}}
    assert planned([pod("a")], nodes={"a": shop}).status.phase == phase
