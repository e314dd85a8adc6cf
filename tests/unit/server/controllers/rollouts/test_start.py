"""Tests what a new rollout keeps from the previous one, which was that of the revision "older"."""

import pytest
from msgspec.structs import asdict

from edgekube.api.kinds.edgekube_rollouts_v1 import Wave
from edgekube.api.types import core_v1, meta_v1
from edgekube.server.controllers.rollouts.plan import plan
from edgekube.server.controllers.rollouts.start import current_status
from edgekube.server.controllers.rollouts.workload import replicas_of
from tests.support.rollout_states import CANARY, OFFLINE, TIME, actions, observe, pod, stored, successor
from tests.support.tables import cases

ONLY_C_DIFFERS = {
    "is_same_on": lambda node, first, second: (
        first == second or (node != "c" and "old" not in {first, second})
    )
}


def planned(pods, status, **state):
    return plan(observe(pods, policy={"waves": CANARY}, status={"revision": "older"} | status, **state))


@cases(
    "soaked, expected",
    {"soaking": (False, {"b": "RELABEL"}), "soaked": (True, {"b": "RELABEL", "a": "DOWNLOAD"})},
)
def test_edit_for_another_node_neither_downgrades_a_node_nor_shortens_its_soak(soaked, expected):
    status = stored("b", "Updated", revision="older", soaked=soaked)
    assert actions(planned([pod("a"), pod("b", "older"), pod("c")], status, **ONLY_C_DIFFERS)) == expected


@cases(
    "missing, age, expected",
    {
        "it gets the edit": ("", 30, {"c": "DOWNLOAD"}),
        "it cannot get the edit": ("c", 30, {}),
        "it has soaked the rest": ("c", 60, {"a": "DOWNLOAD"}),
    },
)
def test_edit_for_the_canary_starts_no_second_canary_during_the_soak(missing, age, expected):
    status = stored("c", "Updated", revision="older")
    state = {"age": age, "missing_config": lambda _, node: "A key is missing." if node == missing else ""}
    assert actions(planned([pod("a"), pod("c", "older")], status, **state, **ONLY_C_DIFFERS)) == expected


@cases(
    "ready, state, phase",
    {
        "starting": (False, {}, "Progressing"),
        "flapping": (True, {"interruptions": 3}, "Blocked"),
    },
)
def test_canary_that_can_neither_soak_nor_get_its_edit_blocks_the_rollout(ready, state, phase):
    pods = [pod("a"), pod("c", "older", ready=ready)]
    state = state | {"missing_config": lambda _, node: "A key is missing." if node == "c" else ""}
    result = planned(pods, stored("c", "Updated", revision="older"), **state, **ONLY_C_DIFFERS)
    assert "a" not in actions(result)
    assert result.status.phase == phase


def test_canary_with_an_edit_keeps_its_place_outside_the_selector_of_the_wave():
    selector = meta_v1.LabelSelector(match_labels={"canary": "yes"})
    observed = observe(
        [pod("a"), pod("c", "older")],
        policy={"waves": (Wave(name="canary", nodes=1, node_selector=selector),)},
        nodes={"a": {"labels": {"canary": "yes"}}},
        status={"revision": "older"} | stored("c", "Updated", revision="older"),
        **ONLY_C_DIFFERS,
    )
    assert actions(plan(observed)) == {"c": "DOWNLOAD"}


def test_edit_for_another_node_keeps_an_update_that_the_status_does_not_show_yet():
    status = stored("b", "Switching", revision="old")
    assert actions(planned([pod("a"), pod("b", "older")], status, **ONLY_C_DIFFERS)) == {"b": "RELABEL"}


@pytest.mark.parametrize(("node", "phase"), [("a", "RolledBack"), ("c", "Progressing")])
def test_failure_is_retried_only_if_the_edit_changes_its_node(node, phase):
    status = stored(node, "Failed") | {"phase": "RolledBack"}
    assert planned([pod("a"), pod("c")], status, **ONLY_C_DIFFERS).status.phase == phase


@pytest.mark.parametrize(("image", "expected"), [("app:new", {}), ("app:older", {"b": "DOWNLOAD"})])
def test_lost_node_keeps_its_place_in_the_budget_until_the_images_change(image, expected):
    status = stored("a", "Offline", reason="OfflineAfterSwitch") | {"images": (image,)}
    for _ in range(2):
        result = planned([pod("a", "older"), pod("b")], status, nodes={"a": OFFLINE})
        assert actions(result) == expected
        status = asdict(result.status)


def with_values(**by_revision):
    return {"values_on": lambda _node, revision: by_revision[revision]}


def with_env(**by_revision):
    def template_of(revision):
        env = tuple(core_v1.EnvVar(name=name, value=value) for name, value in by_revision[revision].items())
        container = core_v1.Container(name="main", image=f"app:{revision}", env=env)
        return core_v1.PodTemplateSpec(spec=core_v1.PodSpec(containers=(container,)))

    return {"template_of": template_of}


@pytest.mark.parametrize("describe", [with_values, with_env])
@pytest.mark.parametrize("entry", [("Offline", "OfflineAfterSwitch"), ("Downloading", "")])
@cases(
    "older, new, expected",
    {
        "kept": ({"route": "bad"}, {"route": "bad"}, {}),
        "kept beside another change": ({"route": "bad"}, {"color": "red", "route": "bad"}, {}),
        "still removed": ({}, {}, {}),
        "corrected": ({"route": "bad"}, {"route": "better"}, {"b": "DOWNLOAD"}),
        "never changed": ({"route": "good"}, {"route": "good"}, {"b": "DOWNLOAD"}),
    },
)
def test_new_image_does_not_release_a_setting_that_may_have_lost_a_node(
    describe, entry, older, new, expected
):
    state, reason = entry
    status = stored("a", state, reason=reason, revision="older")
    status["revision"] = "older" if reason else "new"
    fleet = {"nodes": {"a": OFFLINE}, "revisions": {"old": 1, "older": 2, "new": 3}}
    settings = describe(old={"route": "good"}, older=older, new=new)
    assert (
        actions(plan(observe([pod("a", "older"), pod("b")], status=status, **fleet, **settings))) == expected
    )


@cases(
    "image, state, expected",
    {
        "same images": ("app:older", "Downloading", {}),
        "other images": ("app:new", "Downloading", {"b": "DOWNLOAD"}),
        "harmless outage before the edit": ("app:older", "Offline", {"b": "DOWNLOAD"}),
    },
)
def test_node_that_is_lost_just_after_an_edit_keeps_its_place_in_the_budget(image, state, expected):
    status = stored("a", state, revision="older")
    fleet = {"nodes": {"a": OFFLINE}, "revisions": {"old": 1, "older": 2, "new": 3}}
    new_spec = {"containers": [{"name": "main", "image": image}]}
    for _ in range(2):
        result = plan(observe([pod("a", "older"), pod("b")], status=status, new_spec=new_spec, **fleet))
        assert actions(result) == expected
        status = asdict(result.status)


@pytest.mark.parametrize(("image", "phase"), [("app:new", "RolledBack"), ("app:older", "Progressing")])
def test_change_of_the_configuration_does_not_release_an_aborted_image(image, phase):
    status = {"phase": "RolledBack", "reason": "Aborted", "images": (image,)}
    assert planned([pod("a")], status).status.phase == phase


@pytest.mark.parametrize(("nodes", "phase"), [("ac", "RolledBack"), ("c", "Progressing")])
def test_edit_for_one_node_does_not_release_an_aborted_change_to_the_others(nodes, phase):
    status = {"phase": "RolledBack", "reason": "Aborted"}
    assert planned([pod(name) for name in nodes], status, **ONLY_C_DIFFERS).status.phase == phase


def test_revision_that_is_applied_again_gets_a_new_trial():
    status = {"revision": "old", "phase": "Complete", "revisions": {"new": 1, "old": 2}}
    result = planned([pod("a"), successor("a", "RolledBack")], status)
    assert (result.status.phase, actions(result)) == ("Progressing", {"a": "CANCEL"})


def released_at_zero(**state):
    status = planned([], {"revision": "old", "phase": "Complete"}, **state).status
    assert status.phase == "Complete"
    return asdict(status)


@cases(
    "pods, state",
    {
        "from zero": ([], {"missing": 3}),
        "from one": ([pod("a", "new")], {"missing": 2}),
        "new nodes of a DaemonSet": ([], {"daemon_nodes": frozenset("abc")}),
    },
)
def test_release_without_pods_gets_its_waves_when_the_workload_grows(pods, state):
    status = planned(pods, released_at_zero(), **state).status
    assert (status.phase, status.stable_revision) == ("Progressing", "old")


def test_release_without_pods_starts_directly_if_it_is_alone_or_promoted_or_has_data():
    data = {"new_spec": {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}}
    results = [
        planned([], released_at_zero(), missing=1),
        planned([], released_at_zero(), missing=3, spec={"promoted_revision": "new"}),
        planned([], released_at_zero(**data), missing=3, **data),
    ]
    assert {each.status.stable_revision for each in results} == {"new"}


@pytest.mark.parametrize(("waiting", "stable"), [("", "old"), ("ImagePullBackOff", "new")])
def test_deferred_waves_are_skipped_if_the_previous_revision_no_longer_starts(waiting, stable):
    status = asdict(planned([], released_at_zero(), missing=2).status)
    for _ in range(2):
        status = asdict(planned([pod("a", waiting=waiting), pod("b", waiting=waiting)], status).status)
        assert status["stable_revision"] == stable


@cases(
    "state, phase, expected",
    {
        "running": ("Trial", "Progressing", {}),
        "passed": ("Committed", "Progressing", {"b": "COMMIT"}),
        "postponed": ("Postponed", "Blocked", {}),
        "failed": ("RolledBack", "RolledBack", {}),
    },
)
def test_edit_for_another_node_lets_a_trial_reach_its_verdict(state, phase, expected):
    pods = [pod("a"), pod("b"), successor("b", state, revision="older", update_id="older-0")]
    status = stored("b", "Switching", revision="old")
    for _ in range(2):
        result = planned(pods, status, **ONLY_C_DIFFERS)
        assert (result.status.phase, actions(result)) == (phase, expected)
        status = asdict(result.status)


def test_edit_for_a_node_cancels_its_own_trial():
    pods = [pod("c"), successor("c", revision="older", update_id="older-0")]
    status = stored("c", "Switching", revision="old")
    assert actions(planned(pods, status, **ONLY_C_DIFFERS)) == {"c": "CANCEL"}


@cases(
    "state, phase",
    {
        "replicas are being recreated": ({"missing": 2}, "Blocked"),
        "daemons are being recreated": ({"daemon_nodes": frozenset("ab")}, "Progressing"),
        "scaled to zero": ({}, "Complete"),
    },
)
def test_release_with_data_keeps_its_waves_while_all_pods_are_terminating(state, phase):
    data = {"volumes": [{"name": "data", "hostPath": {"path": "/data"}}]}
    pods = [pod(name, deletionTimestamp=TIME) for name in "ab"]
    assert planned(pods, {}, new_spec=data, **state).status.phase == phase


@cases(
    "new_spec, tested, phase",
    {
        "new image": ({}, "old", "Blocked"),
        "new ConfigMap": ({"volumes": [{"name": "files", "configMap": {"name": "new"}}]}, "old", "Blocked"),
        "new node selector": ({"nodeSelector": {"room": "attic"}}, "old", "Complete"),
        "nothing has ever worked": ({}, "", "Complete"),
    },
)
def test_release_skips_its_waves_only_if_it_may_help_the_unschedulable_pods(new_spec, tested, phase):
    status = {
        "phase": "Pending",
        "conditions": [{"type": "PodScheduled", "status": "False", "reason": "Unschedulable"}],
    }
    pods = [pod(name, spec={"nodeName": ""}, status=status) for name in "ab"]
    assert planned(pods, {"tested_revision": tested}, new_spec=new_spec).status.phase == phase


@pytest.mark.parametrize("has_run", [False, True])
def test_new_rollout_remembers_whether_a_node_without_a_pod_has_run_one(has_run):
    result = planned([pod("b")], stored("a", "Pending", has_run=has_run), daemon_nodes=frozenset("ab"))
    assert result.status.nodes[0].has_run is has_run


@cases("tainted, revision", {"tainted": ("c", "older"), "not selected": ("", "new")})
def test_node_keeps_its_fallback_while_a_taint_leaves_it_without_a_pod(tainted, revision):
    status = stored("c", "Updated", has_run=True, fallback_revision="older")
    status |= {"phase": "Complete", "stable_revision": "older", "tested_revision": "older"}
    absent = {"daemon_nodes": frozenset("a"), "tainted_nodes": frozenset(tainted)}
    for label in ("older", "new", "new"):
        status = asdict(planned([pod("a", label)], status, **absent, **ONLY_C_DIFFERS).status)
        assert (status["phase"], len(status["nodes"])) == ("Complete", 1)
    pods = [pod("a", "new"), pod("c", "new", ready=False)]
    result = planned(pods, status, age=90, daemon_nodes=frozenset("ac"), **ONLY_C_DIFFERS)
    assert result.revisions == {"a": "new", "c": revision}


@pytest.mark.parametrize(("update_id", "action"), [("older-0", "COMMIT"), ("older-1", "CANCEL")])
def test_trial_of_another_attempt_is_not_continued(update_id, action):
    pods = [pod("b"), successor("b", "Committed", revision="older", update_id=update_id)]
    status = stored("b", "Switching", carried_over=True)
    assert actions(planned(pods, status, **ONLY_C_DIFFERS)) == {"b": action}


@pytest.mark.parametrize(("revision", "phase"), [("old", "Complete"), ("older", "Progressing")])
def test_fix_for_a_mistyped_tag_keeps_its_waves_if_the_stable_revision_can_start(revision, phase):
    assert planned([pod("a", revision, waiting="ErrImagePull")], {}).status.phase == phase


@pytest.mark.parametrize(
    ("cause", "tested", "phase"),
    [
        ("RegistryUnreachable", "old", "Progressing"),
        ("RegistryUnreachable", "", "Complete"),
        ("ImageNotFound", "old", "Complete"),
    ],
)
def test_release_keeps_its_waves_while_the_pods_wait_for_their_registry(cause, tested, phase):
    condition = {"type": "cause.edgekube.io/main", "status": "True", "reason": cause}
    pods = [pod(name, waiting="ErrImagePull", conditions=[condition]) for name in "ab"]
    assert planned(pods, {"tested_revision": tested}).status.phase == phase


@cases(
    "state, pins, expected",
    {
        "running": ("Trial", {}, ("Switching", None)),
        "passed": ("Committed", {}, ("Switching", "COMMIT")),
        "failed": ("RolledBack", {}, ("Failed", None)),
        "pinned to the trial's revision": ("Trial", {"b": "older"}, ("Pinned", None)),
    },
)
@pytest.mark.parametrize("other", ["a", "c"], ids=["complete at once", "in progress"])
def test_edit_for_another_node_keeps_the_trial_of_a_node_that_catches_up(state, pins, expected, other):
    pods = [pod(other, "older"), pod("b"), successor("b", state, revision="older", update_id="older-0")]
    status = stored("b", "Switching", revision="old", fallback_revision="old")
    status |= {"phase": "Complete", "stable_revision": "older", "tested_revision": "older"}
    for _ in range(2):
        result = planned(pods, status, spec={"pins": pins}, **ONLY_C_DIFFERS)
        states = {node.name: node.state for node in result.status.nodes}
        assert (states["b"], actions(result).get("b")) == expected
        status = asdict(result.status)


@cases("image, is_lost", {"same image": ("app:new", True), "new image": ("app:older", False)})
def test_release_keeps_its_waves_while_the_only_pod_awaits_its_lost_node(image, is_lost):
    status = stored("a", "Offline", reason="OfflineAfterSwitch")
    status |= {"phase": "Blocked", "images": (image,), "data_revisions": {"data": "older"}}
    data = {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}
    result = planned([], status, nodes={"a": OFFLINE}, missing=1, new_spec=data)
    assert (result.status.stable_revision, bool(result.lost)) == ("old", is_lost)
    assert result.status.data_revisions == {"data": "new"}


@cases("tested, stable", {"it has worked": ("old", "old"), "it has never worked": ("", "new")})
def test_release_keeps_its_waves_while_a_stopped_pod_waits_for_its_volume_to_move(tested, stable):
    data = {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}
    pods = [pod("a", deletionTimestamp=TIME, status={"phase": "Failed"})]
    assert (
        planned(pods, {"tested_revision": tested}, new_spec=data, missing=1).status.stable_revision == stable
    )


@cases(
    "pods, status, phase, is_deferred",
    {
        "previous revision starts": ([pod("a", waiting="ContainerCreating")], {}, "Progressing", True),
        "previous revision runs": ([pod("a")], {}, "Progressing", False),
        "previous revision cannot start": ([pod("a", waiting="ErrImagePull")], {}, "Complete", False),
        "new revision starts": ([pod("a", "new", waiting="ContainerCreating")], {}, "Progressing", False),
        "scaled to zero again": ([], {}, "Complete", True),
        "rolled back": ([], {"phase": "RolledBack"}, "RolledBack", False),
        "new revision has worked": ([], {"phase": "Complete", "tested_revision": "new"}, "Complete", False),
        "nothing has worked": ([], {"phase": "Complete", "tested_revision": ""}, "Complete", False),
    },
)
def test_waves_stay_deferred_only_until_a_pod_can_test_the_release(pods, status, phase, is_deferred):
    result = planned(pods, {"revision": "new", "waves_deferred": True} | status).status
    assert (result.phase, result.waves_deferred) == (phase, is_deferred)


@cases(
    "other, tested, stable",
    {
        "working pod is being recreated": (pod("b", deletionTimestamp=TIME), "old", "old"),
        "pod was evicted earlier": (pod("b", status={"phase": "Failed"}), "old", "new"),
        "no revision has worked": (pod("b", "older", waiting="ErrImagePull"), "", "new"),
    },
)
def test_fix_for_a_pod_that_cannot_start_keeps_its_waves_only_if_another_may_work(other, tested, stable):
    result = planned([pod("a", waiting="ErrImagePull"), other], {"tested_revision": tested}, missing=1)
    assert (result.status.stable_revision, result.status.waves_deferred) == (stable, False)


@pytest.mark.parametrize(("missing", "revision"), [(0, "older"), (1, "new")])
def test_edit_changes_the_revision_of_data_only_if_its_pod_awaits_a_lost_node(missing, revision):
    status = stored("a", "Offline", reason="OfflineAfterSwitch") | {"data_revisions": {"data": "older"}}
    state = {"nodes": {"a": OFFLINE}, "missing": missing}
    assert planned([], status, **state).status.data_revisions == {"data": revision}
    assert planned([pod("b", "older")], status, **state).status.data_revisions == {"data": "older"}


@cases("attempt, phase", {"no retry": (0, "RolledBack"), "retry": (1, "Progressing")})
def test_retry_after_a_rollback_forgets_the_failure_and_its_trial(attempt, phase):
    status = stored("a", "Failed") | {"phase": "RolledBack", "revision": "new", "revisions": {"new": 3}}
    pods = [pod("a"), successor("a", "RolledBack")]
    assert planned(pods, status, spec={"attempt": attempt}).status.phase == phase


@pytest.mark.parametrize(("state", "lost"), [("Switching", {"a"}), ("Failed", set())])
def test_retry_does_not_forget_a_lost_node(state, lost):
    status = stored("a", state) | {"revision": "new"}
    assert planned([pod("b")], status, nodes={"a": OFFLINE}, spec={"attempt": 1}).lost == lost


@cases("image, phase", {"same images": ("app:old", "Progressing"), "new images": ("app:new", "RolledBack")})
def test_aborted_change_of_the_configuration_can_be_corrected(image, phase):
    status = {"phase": "RolledBack", "reason": "Aborted", "images": (image,)}
    new_spec = {"containers": [{"name": "main", "image": image}]}
    state = {"is_same_on": lambda node, first, second: first == second or node == "a"}
    assert planned([pod("a"), pod("b")], status, new_spec=new_spec, **state).status.phase == phase


@cases(
    "entry, is_kept",
    {
        "updated": ({"revision": "older"}, True),
        "kept by an earlier edit": ({"carried_over": True}, True),
        "not updated": ({"revision": "old"}, False),
    },
)
def test_edit_for_another_node_keeps_the_result_of_a_node_whose_pod_is_gone(entry, is_kept):
    status = stored("a", "Offline", **entry) | {"revision": "older"}
    observed = observe([pod("c")], status=status, **ONLY_C_DIFFERS)
    assert current_status(observed, replicas_of(observed.workload)).nodes[0].carried_over is is_kept


@pytest.mark.parametrize(("reason", "lost"), [("OfflineAfterSwitch", {"a"}), ("NodeOffline", set())])
def test_edit_does_not_turn_a_harmless_outage_into_a_loss(reason, lost):
    status = stored("a", "Offline", reason=reason) | {"images": ("app:new",)}
    assert planned([pod("a"), pod("b")], status, nodes={"a": OFFLINE}).lost == lost


@pytest.mark.parametrize(
    ("revision", "phase", "fallback"), [("old", "Complete", "old"), ("other", "Progressing", "older")]
)
def test_soak_changes_the_fallback_only_if_it_tested_the_stable_revision(revision, phase, fallback):
    status = stored("a", "Updated", soaked=True, fallback_revision="older")
    result = planned([pod("a", revision, ready=False)], status | {"revision": revision, "phase": phase})
    assert result.status.nodes[0].fallback_revision == fallback


@cases(
    "stable, revision, action",
    {
        "catching up": ("older", "older", None),
        "other content": ("older", "other", "CANCEL"),
        "unfinished revision": ("old", "older", "CANCEL"),
    },
)
def test_trial_counts_as_catching_up_only_if_it_has_the_stable_content(stable, revision, action):
    pods = [pod("b"), successor("b", revision=revision, update_id=f"{revision}-0")]
    status = stored("b", "Switching", fallback_revision="old") | {
        "revision": "new",
        "stable_revision": stable,
    }
    result = planned(pods, status, is_same_on=lambda _node, *pair: set(pair) == {"older", "new"})
    assert actions(result).get("b") == action


@pytest.mark.parametrize(("stable", "phase"), [("new", "Complete"), ("old", "Blocked")])
def test_undo_to_the_stable_revision_needs_no_node_to_test_it(stable, phase):
    assert planned([], {"stable_revision": stable}, has_excluded_pods=True).status.phase == phase


@cases(
    "pods, is_kept",
    {
        "trial of that rollout": ([successor("a", revision="older", update_id="older-0")], True),
        "trial of another attempt": ([successor("a", revision="older", update_id="older-1")], False),
        "no trial": ([], False),
    },
)
def test_edit_lets_a_node_skip_the_waves_only_if_the_previous_rollout_has_reached_it(pods, is_kept):
    status = stored("a", "Pending", revision="old") | {"revision": "older"}
    observed = observe([pod("a"), *pods], status=status, **ONLY_C_DIFFERS)
    assert current_status(observed, replicas_of(observed.workload)).nodes[0].carried_over is is_kept


@pytest.mark.parametrize(("stable", "phase"), [("new", "Complete"), ("old", "RolledBack")])
def test_undo_clears_a_failure_that_an_edit_would_keep(stable, phase):
    status = stored("a", "Failed") | {"phase": "RolledBack", "stable_revision": stable}
    result = planned([pod("a", stable)], status, **ONLY_C_DIFFERS).status
    assert (result.phase, result.nodes[0].state == "Failed") == (phase, phase == "RolledBack")


def test_undo_does_not_cancel_the_trial_of_a_node_that_is_already_going_back():
    status = {
        "phase": "RolledBack",
        "stable_revision": "new",
        "tested_revision": "new",
        "revisions": {"new": 1, "older": 2},
    }
    assert actions(planned([pod("a", "older"), successor("a", "Committed")], status)) == {"a": "COMMIT"}


def test_edit_during_a_loss_gets_a_new_canary_if_the_budget_allows_it():
    status = stored("a", "Offline", reason="OfflineAfterSwitch") | {
        "revision": "older",
        "images": ("app:new",),
    }
    state = {"nodes": {"a": OFFLINE}, "policy": {"waves": CANARY, "max_failures": 1}}
    assert actions(plan(observe([pod("a", "older"), pod("b"), pod("c")], status=status, **state))) == {
        "b": "DOWNLOAD"
    }


def test_one_unstable_pod_of_a_canary_that_cannot_get_its_edit_is_reported():
    pods = [pod("a"), pod("c", "older"), pod("c2", "older", waiting="CrashLoopBackOff")]
    state = {"missing_config": lambda _, node: "A key is missing." if node == "c" else ""}
    assert planned(pods, {}, **state, **ONLY_C_DIFFERS).status.reason == "Stalled"


def test_fix_proceeds_if_the_revision_that_lost_a_node_has_left_the_history():
    status = stored("a", "Offline", reason="OfflineAfterSwitch")
    state = {"revisions": {"old": 2, "new": 3}, "nodes": {"a": OFFLINE}} | with_env(old={}, new={})
    assert actions(planned([pod("b")], status, **state)) == {"b": "DOWNLOAD"}


@cases(
    "pods, fields, expected",
    {
        "pod": ([pod("a")], {}, True),
        "missing replica": ([], {"missing": 1}, True),
        "selected node": ([], {"daemon_nodes": frozenset("a")}, True),
        "tainted node": ([], {"tainted_nodes": frozenset("a")}, True),
        "no replicas": ([], {}, False),
    },
)
def test_status_records_whether_the_workload_needs_pods(pods, fields, expected):
    observed = observe(pods, **fields)
    assert current_status(observed, replicas_of(observed.workload)).needs_pods == expected
