"""Tests the rules of a rollout that changes the machines. Node a is a server."""

import dataclasses

import pytest
from msgspec.structs import asdict, replace

from edgekube.api.edge.failure_causes import CONTAINER_CAUSE_PREFIX
from edgekube.api.edge.host_changes import ANNOTATION, Change, Request
from edgekube.api.edge.os_updates import OS_UPDATES_ANNOTATION
from edgekube.api.kinds.edgekube_rollouts_v1 import NodeProgress, Wave, WaveStatus
from edgekube.api.types import core_v1, meta_v1
from edgekube.lib.clock import format_time, parse_time
from edgekube.server.controllers.rollouts.host_changes import (
    catches_up_after_rollback,
    failure_after_rollback,
    remaining_restart_seconds,
    with_server_waves,
)
from edgekube.server.controllers.rollouts.members import members_of
from edgekube.server.controllers.rollouts.plan import plan
from edgekube.server.controllers.rollouts.workload import replicas_of
from tests.support.rollout_states import (
    OFFLINE,
    TIME,
    WINDOW,
    actions,
    announced,
    carrier,
    observe,
    owner,
    pod,
    stored,
    successor,
)

DEFERRED = {"type": f"{CONTAINER_CAUSE_PREFIX}main", "status": "True", "reason": "ImagePullDeferred"}
CANARY_LABEL = {"labels": {"canary": "yes"}}
DISK_FULL = {"conditions": [{"type": "DiskPressure", "status": "True"}]}
SERVER = {"labels": {"node-role.kubernetes.io/control-plane": "true"}}
SELECTED_CANARY = Wave(
    name="canary", nodes=1, node_selector=meta_v1.LabelSelector(match_labels={"canary": "yes"})
)


def observed(pods, kind="settings", *, namespace="kube-system", **state):
    def template_of(revision):
        request = Request(changes=(Change(id="1", kind=kind),) if revision == "new" else ())
        metadata = meta_v1.ObjectMeta(annotations={ANNOTATION: request.encode()})
        return core_v1.PodTemplateSpec(metadata=metadata, spec=pod("a", revision).spec)

    daemons = owner("DaemonSet")
    defaults = {
        "owner": replace(
            daemons, metadata=replace(daemons.metadata, namespace=namespace, name="host-changes")
        ),
        "daemon_nodes": frozenset(each.spec.node_name for each in pods),
        "nodes": {"a": SERVER},
        "policy": {"waves": (Wave(name="canary", nodes=1),)},
    }
    return observe(pods, template_of=template_of, max_unavailable=3, **defaults | state)


@pytest.mark.parametrize(
    ("kind", "waves", "first"),
    [
        ("package", ["server/a", "server/b", "canary", "rest"], "a"),
        ("settings", ["canary", "rest", "server/a", "server/b"], "c"),
        ("updates", ["canary", "rest", "server/a", "server/b"], "c"),
    ],
)
def test_servers_get_a_package_first_and_other_changes_last(kind, waves, first):
    result = plan(observed([pod(name) for name in "abc"], kind, nodes={"a": SERVER, "b": SERVER}))
    assert [wave.name for wave in result.status.waves] == waves
    assert actions(result) == {first: "DOWNLOAD"}


def test_only_server_is_its_own_canary():
    assert actions(plan(observed([pod("a")]))) == {"a": "DOWNLOAD"}


def test_no_node_is_upgraded_before_an_offline_server():
    result = plan(observed([pod("a"), pod("b")], "package", nodes={"a": SERVER | OFFLINE}))
    assert (actions(result), result.status.phase) == ({}, "Blocked")


@pytest.mark.parametrize(("other", "expected"), [({}, {"a": "SWITCH"}), (OFFLINE, {})])
def test_server_waits_while_another_one_is_offline(other, expected):
    nodes = {"a": SERVER, "b": SERVER | other}
    assert actions(plan(observed([announced("a"), pod("b")], "package", nodes=nodes))) == expected


@pytest.mark.parametrize(("namespace", "count"), [("kube-system", 1), ("default", 2)])
def test_servers_go_back_one_at_a_time(namespace, count):
    pods = [announced(name, update_id="old-0", revision="new") for name in "ab"]
    state = {"nodes": {"a": SERVER, "b": SERVER}, "spec": {"aborted_revision": "new"}}
    assert list(actions(plan(observed(pods, namespace=namespace, **state))).values()) == ["SWITCH"] * count


@pytest.mark.parametrize(("namespace", "window"), [("kube-system", WINDOW), ("default", None)])
def test_broken_carrier_waits_for_the_maintenance_window(namespace, window):
    state = {"policy": {"maintenance_window": WINDOW}, "age": 100}
    (step,) = plan(observed([pod("b", ready=False)], namespace=namespace, **state)).steps
    assert step.goal.window == window


@pytest.mark.parametrize(("seconds", "reason"), [(599, "WaitingForNodes"), (600, "NodeLost")])
def test_node_that_restarts_in_its_trial_holds_the_rollout_and_is_lost_only_later(seconds, reason):
    state = observed([pod("b"), successor("b"), announced("c")], nodes={"b": OFFLINE}, policy={})
    node = state.nodes["b"]
    ready = replace(node.status.conditions[0], last_transition_time=format_time(parse_time(TIME) - seconds))
    nodes = {**state.nodes, "b": replace(node, status=replace(node.status, conditions=(ready,)))}
    result = plan(dataclasses.replace(state, nodes=nodes))
    assert (result.status.reason, actions(result)) == (reason, {})
    assert (result.requeue_after == 1) is (seconds == 599)


@pytest.mark.parametrize(("code", "phase"), [(1, "RolledBack"), (137, "Progressing")])
def test_rollback_at_a_later_boot_fails_the_node_with_the_reason_of_its_machine(code, phase):
    state = {"terminated": {"exitCode": code, "message": "The boot failed."}}
    container = {
        "name": "main",
        "image": "",
        "imageID": "",
        "ready": False,
        "restartCount": 1,
        "state": state,
    }
    failed = pod("b", "new", ready=False, status={"containerStatuses": [container]})
    metadata = replace(failed.metadata, namespace="kube-system", annotations={ANNOTATION: "{}"})
    status = plan(observed([replace(failed, metadata=metadata), pod("c")])).status
    assert status.phase == phase
    assert ("The boot failed." in status.message) is (code == 1)


@pytest.mark.parametrize(
    ("state", "age", "expected"),
    [
        ({"ready": False}, 1, {}),
        ({"ready": False}, 10_000, {"b": "DOWNLOAD"}),
        ({"ready": False, "restarts": 1}, 1, {"b": "DOWNLOAD"}),
        ({"waiting": "ImagePullBackOff", "conditions": [DEFERRED]}, 10_000, {}),
        ({"waiting": "CreateContainerConfigError"}, 1, {"b": "RECREATE"}),
    ],
)
def test_first_pod_of_a_node_is_not_replaced_before_it_has_run(state, age, expected):
    assert actions(plan(observed([pod("b", **state)], age=age))) == expected


@pytest.mark.parametrize(("namespace", "revision"), [("kube-system", "old"), ("default", "new")])
def test_node_without_a_carrier_gets_no_change_without_a_trial(namespace, revision):
    state = observed(
        [pod("b")], namespace=namespace, daemon_nodes=frozenset("bc"), nodes={"c": {}}, policy={}
    )
    assert plan(state).revisions == {"b": "new", "c": revision}


@pytest.mark.parametrize(("trials", "expected"), [((), "DOWNLOAD"), (("RolledBack",), None)])
def test_node_catches_up_after_a_rollback_unless_another_has_failed_to(trials, expected):
    failed = [successor("b", each, revision="old", update_id="old-0") for each in trials]
    state = observed(
        [pod("b", "older"), pod("c", "older"), *failed],
        spec={"aborted_revision": "new"},
        revisions={"older": 1, "old": 2, "new": 3},
    )
    nodes = tuple(NodeProgress(name=name, state="Offline", fallback_revision="older") for name in "bc")
    rollout = replace(state.rollout, status=replace(plan(state).status, nodes=nodes))
    result = plan(dataclasses.replace(state, rollout=rollout))
    assert actions(result).get("c") == expected
    assert result.status.reason == ("CatchUpFailed" if trials else "Aborted")


@pytest.mark.parametrize(
    ("state", "exit_code", "phase", "expected"),
    [
        ("Trial", None, "Progressing", {}),
        ("Waiting", None, "Progressing", {"b": "CANCEL"}),
        ("Trial", 75, "Progressing", {"b": "CANCEL"}),
        ("RolledBack", 75, "Progressing", {"b": "CANCEL"}),
        ("RolledBack", 1, "RolledBack", {}),
    ],
)
def test_trial_that_misses_the_window_is_canceled_without_a_failure(state, exit_code, phase, expected):
    pods = [carrier(announced("b", "OutsideWindow")), carrier(successor("b", state), exit_code=exit_code)]
    result = plan(observed(pods, "updates", nodes={}))
    assert (result.status.phase, actions(result)) == (phase, expected)


@pytest.mark.parametrize(
    ("before", "needs_reboot", "expected"),
    [
        ("Waiting", "true", {}),
        ("Waiting", "false", {"c": "DOWNLOAD"}),
        ("Pending", "true", {"c": "DOWNLOAD"}),
    ],
)
def test_canary_that_goes_offline_before_its_reboot_is_not_replaced(before, needs_reboot, expected):
    report = {"annotations": {OS_UPDATES_ANNOTATION: f'{{"rebootRequired": {needs_reboot}}}'}}
    state = observed([pod("b"), pod("c")], "updates", nodes={"b": OFFLINE | report})
    status = replace(plan(state).status, nodes=(NodeProgress(name="b", state=before, wave="canary"),))
    for _ in range(2):
        result = plan(dataclasses.replace(state, rollout=replace(state.rollout, status=status)))
        status = result.status
        assert actions(result) == expected
        assert (status.reason == "NodeLost") is (not expected)


def test_postponed_canary_is_not_replaced_even_before_it_reports_the_need_for_a_reboot():
    postponed = carrier(successor("b", "Trial"), exit_code=75)
    pods = [carrier(announced("b", "OutsideWindow")), postponed, pod("c")]
    status = plan(observed(pods, "updates", nodes={})).status
    for nodes in ({}, {"b": OFFLINE}):
        state = observed([pod("b"), pod("c")], "updates", nodes=nodes)
        result = plan(dataclasses.replace(state, rollout=replace(state.rollout, status=status)))
        status = result.status
    assert (status.reason, actions(result)) == ("NodeLost", {})


def status_after_start(pods, kind="updates", **state):
    """Return the status after the label has made node c the canary."""
    labeled = {"nodes": {"c": CANARY_LABEL}, "policy": {"waves": (SELECTED_CANARY,)}}
    return plan(observed([pod("b"), *pods], kind, **labeled | state)).status


def first_wave(status, pods=(), kind="updates", **state):
    """Return the nodes of the first wave, when no pod shows any more that node c has begun its change."""
    state = observed(pods or [pod("b"), pod("c")], kind, **{"nodes": {}} | state)
    result = plan(dataclasses.replace(state, rollout=replace(state.rollout, status=status))).status
    return [node.name for node in result.nodes if node.wave == result.waves[0].name]


STARTS = {
    "switch-planned": [announced("c")],
    "on-trial": [announced("c"), successor("c")],
    "postponed": [carrier(announced("c", "OutsideWindow")), carrier(successor("c", "Trial"), exit_code=75)],
}
LABEL_MOVED = {"nodes": {"b": CANARY_LABEL}, "policy": {"waves": (SELECTED_CANARY,)}}
DISTURBANCES = {
    "preferred-node-returns": {
        "pods": [pod("b"), successor("b", revision="old", update_id="old-0"), pod("c")]
    },
    "disk-fills": {"nodes": {"c": DISK_FULL}},
    "label-moves": LABEL_MOVED,
    "label-is-removed-while-disk-is-full": {
        "nodes": {"c": DISK_FULL},
        "policy": {"waves": (replace(SELECTED_CANARY, nodes="50%"),)},
    },
    "wave-is-inserted": {"policy": {"waves": (Wave(name="lab", nodes=1), SELECTED_CANARY)}},
}


@pytest.mark.parametrize("kind", ["updates", "settings"])
@pytest.mark.parametrize("start", STARTS)
@pytest.mark.parametrize("disturbance", DISTURBANCES)
def test_canary_that_has_begun_its_change_keeps_its_place(kind, start, disturbance):
    status = status_after_start(STARTS[start], kind)
    assert first_wave(status, kind=kind, **DISTURBANCES[disturbance]) == ["c"]


def test_canary_that_has_only_downloaded_its_change_is_replaced():
    assert first_wave(status_after_start([pod("c")]), **LABEL_MOVED) == ["b"]


def test_nodes_that_have_begun_do_not_enlarge_a_wave():
    nodes = tuple(NodeProgress(name=name, state="Waiting", wave="rest", has_begun=True) for name in "bc")
    assert first_wave(replace(status_after_start([pod("c")]), nodes=nodes)) == ["b"]


@pytest.mark.parametrize(
    ("kind", "finished", "expected"),
    [("updates", (), "c"), ("updates", ("canary",), "b"), ("settings", (), "b")],
)
def test_retry_begins_with_the_node_that_has_unproven_updates(kind, finished, expected):
    waves = tuple(WaveStatus(name=name, phase="Complete") for name in finished)
    aborted = replace(status_after_start(STARTS["postponed"], kind), phase="RolledBack", waves=waves)
    assert first_wave(aborted, kind=kind, spec={"attempt": 1}, **LABEL_MOVED) == [expected]


def test_unproven_updates_are_remembered_until_the_next_ones_start():
    def after(status, **state):
        state = observed([pod("b"), pod("c")], "updates", **LABEL_MOVED | state)
        return plan(dataclasses.replace(state, rollout=replace(state.rollout, status=status))).status

    undone = after(status_after_start(STARTS["postponed"]), revision="old")
    other_change = after(undone, revision="older")
    assert [node.name for node in other_change.nodes if node.wave == "canary"] == ["b"]
    repeated = after(other_change)
    assert [node.name for node in repeated.nodes if node.wave == "canary"] == ["c"]
    assert repeated.unproven_nodes == ()


def test_node_that_has_begun_another_kind_of_change_does_not_get_updates_first():
    assert first_wave(replace(status_after_start(STARTS["on-trial"]), revision="older"), **LABEL_MOVED) == [
        "b"
    ]


def test_canary_that_cancels_an_earlier_trial_has_not_begun():
    status = status_after_start([pod("c"), successor("c", revision="old", update_id="old-0")])
    assert [(node.reason, node.has_begun) for node in status.nodes if node.name == "c"] == [
        ("Canceling", False)
    ]


def test_node_that_starts_with_the_stable_revision_has_not_begun():
    complete = {"phase": "Complete", "stable_revision": "new", "tested_revision": "new"}
    (node,) = plan(observed([pod("b", "new")], nodes={}, status=complete)).status.nodes
    assert not node.has_begun


def test_unrelated_need_for_a_reboot_does_not_keep_a_node_in_its_wave():
    report = {"annotations": {OS_UPDATES_ANNOTATION: '{"rebootRequired": true}'}}
    waiting = stored("c", "Waiting", wave="canary")
    offline = status_after_start([pod("c")], nodes={"c": CANARY_LABEL | OFFLINE | report}, status=waiting)
    assert offline.reason == "NodeLost"
    assert first_wave(offline, **LABEL_MOVED) == ["b"]


def test_owner_can_choose_another_canary_after_a_failure():
    failed = status_after_start([announced("c"), carrier(successor("c", "RolledBack"), exit_code=1)])
    assert first_wave(failed, spec={"attempt": 1}, **LABEL_MOVED) == ["b"]


def test_only_a_carrier_that_had_a_trial_proves_security_updates():
    def outcome(present):
        result = plan(observed([present], "updates", nodes={}))
        return result.status.nodes[0].state, list(actions(result).values())

    assert outcome(carrier(successor("b", "Committed"))) == ("Updated", [])
    assert outcome(carrier(pod("b", "new"))) == ("Downloading", ["DOWNLOAD"])
    assert outcome(carrier(successor("b"), exit_code=75)) == ("Switching", ["RECREATE"])


@pytest.mark.parametrize(
    ("phase", "stable", "window"), [("Progressing", "old", None), ("Complete", "new", WINDOW)]
)
def test_promotion_does_not_skip_the_window_of_a_node_that_catches_up_later(phase, stable, window):
    state = {
        "policy": {"maintenance_window": WINDOW},
        "spec": {"promoted_revision": "new"},
        "status": {"phase": phase, "stable_revision": stable},
    }
    (step,) = plan(observed([pod("b")], "updates", **state)).steps
    assert step.goal.window == window


@pytest.mark.parametrize(
    ("state", "expected"),
    [
        ({}, ["server/a"]),
        ({"spec": {"pins": {"a": "old"}}}, []),
        ({"is_same_on": lambda node, first, second: node == "a" or first == second}, []),
    ],
    ids=["affected", "pinned", "unaffected"],
)
def test_server_has_a_wave_only_if_it_gets_the_change(state, expected):
    state = observed([pod("a"), pod("b")], **state)
    waves = with_server_waves(state, [], members=members(state), status=state.rollout.status)
    assert [wave.name for wave in waves] == expected


def members(state):
    return members_of(state, replicas_of(state.workload), status=state.rollout.status, owed={})


@pytest.mark.parametrize(
    ("phase", "changes", "expected"),
    [
        ("RolledBack", {}, True),
        ("Progressing", {}, False),
        ("RolledBack", {"fallback": "old"}, False),
        ("RolledBack", {"replicas": ()}, False),
        ("RolledBack", {"pin": "older"}, False),
        ("RolledBack", {"has_started": True}, False),
        ("RolledBack", {"must_go_back": True}, False),
    ],
)
def test_only_an_untouched_node_that_is_behind_catches_up_after_a_rollback(phase, changes, expected):
    state = observed([pod("b", "older")], status={"phase": phase})
    member = dataclasses.replace(members(state)["b"], **{"fallback": "older"} | changes)
    assert catches_up_after_rollback(state, member, status=state.rollout.status) is expected


@pytest.mark.parametrize(("trial", "has_failed"), [("Trial", False), ("RolledBack", True)])
def test_running_trial_is_no_failure_to_catch_up(trial, has_failed):
    pods = [pod("b", "older"), successor("b", trial, revision="old", update_id="old-0")]
    behind = stored("b", "Switching", fallback_revision="older")
    state = observed(pods, status={"phase": "RolledBack", "revisions": {"older": 1, "old": 2}, **behind})
    assert bool(failure_after_rollback(state, members(state), status=state.rollout.status)) is has_failed


@pytest.mark.parametrize(
    ("namespace", "pods", "seconds"),
    [
        ("kube-system", [pod("b"), successor("b")], 600),
        ("kube-system", [pod("b", "new")], 0),
        ("default", [pod("b"), successor("b")], 0),
    ],
)
def test_only_the_trial_of_a_carrier_explains_why_a_node_is_offline(namespace, pods, seconds):
    state = observed(pods, namespace=namespace)
    ready = core_v1.NodeCondition(type="Ready", status="Unknown", last_transition_time=TIME)
    node = replace(state.nodes["b"], status=core_v1.NodeStatus(conditions=(ready,)))
    state = dataclasses.replace(state, nodes={"b": node})
    assert remaining_restart_seconds(state, members(state)["b"]) == seconds


@pytest.mark.parametrize(("reason", "expected"), [("Downloaded", {}), ("OutsideWindow", {"b": "CANCEL"})])
def test_trial_may_begin_while_the_window_is_open(reason, expected):
    pods = [carrier(announced("b", reason)), carrier(successor("b", "Waiting"))]
    assert actions(plan(observed(pods, "updates", nodes={}))) == expected


def test_carrier_that_has_skipped_its_security_updates_does_not_soak():
    assert members(observed([carrier(successor("b", "Committed"))]))["b"].is_ready_for(0)
    assert not members(observed([carrier(pod("b", "new"))]))["b"].is_ready_for(0)


@pytest.mark.parametrize(
    ("pods", "action"), [([announced("a")], "SWITCH"), ([pod("a"), successor("a", "Committed")], "COMMIT")]
)
def test_server_waits_for_neither_an_offline_agent_nor_its_own_trial(pods, action):
    state = observed([*pods, pod("b")], "package", nodes={"a": SERVER, "b": OFFLINE})
    assert actions(plan(state)) == {"a": action}


@pytest.mark.parametrize(("finished", "wave"), [(["server/a"], "canary"), (["server/a", "canary"], "rest")])
def test_wave_of_a_server_does_not_shift_the_waves_of_the_policy(finished, wave):
    status = {"waves": tuple(WaveStatus(name=name, phase="Complete") for name in finished)}
    result = plan(observed([pod("a", "new"), pod("b"), pod("c")], "package", status=status))
    assert [node.wave for node in result.status.nodes] == ["server/a", wave, "rest"]


def test_waves_stay_the_same_while_the_policy_is_missing():
    pods = [pod("a"), pod("b")]
    status = plan(observed(pods, policy=None, status={"waves": plan(observed(pods)).status.waves})).status
    assert [wave.name for wave in status.waves] == ["canary", "rest", "server/a"]


@pytest.mark.parametrize(("before", "revision"), [("Updated", "new"), ("Pending", "old")])
def test_deleted_carrier_does_not_undo_the_change_to_its_machine(before, revision):
    state = observed([], daemon_nodes=frozenset("b"), status=stored("b", before))
    assert plan(state).revisions == {"b": revision}


def test_node_that_joins_after_the_rollout_gets_its_security_updates():
    status = {"phase": "Complete", "stable_revision": "new", "tested_revision": "new"}
    assert actions(plan(observed([carrier(pod("b", "new"))], "updates", status=status))) == {"b": "DOWNLOAD"}


def test_failure_to_catch_up_is_recorded_only_once():
    pods = [pod("b", "older"), successor("b", "RolledBack", revision="old", update_id="old-0")]
    status = stored("b", "Switching", fallback_revision="older") | {"phase": "RolledBack"}
    for _ in range(2):
        status = asdict(plan(observed(pods, status=status)).status)
        assert status["message"].count("Node b failed to catch up") == 1


@pytest.mark.parametrize(
    ("namespace", "node", "expected"),
    [("kube-system", OFFLINE, True), ("kube-system", {}, False), ("default", OFFLINE, False)],
)
def test_pending_reboot_counts_as_a_switch_only_for_an_offline_carrier(namespace, node, expected):
    report = {"annotations": {OS_UPDATES_ANNOTATION: '{"rebootRequired": true}'}}
    state = observed(
        [pod("b")], namespace=namespace, nodes={"b": node | report}, status=stored("b", "Waiting")
    )
    assert members(state)["b"].has_started is expected
