"""Tests that nodes which a revision may have harmed keep it from reaching further nodes."""

from edgekube.api.kinds.edgekube_rollouts_v1 import NodeProgress, Wave, WaveStatus
from edgekube.api.types.meta_v1 import LabelSelector
from edgekube.server.controllers.rollouts.plan import plan
from tests.support.rollout_states import (
    CANARY,
    OFFLINE,
    TIME,
    actions,
    announced,
    observe,
    pod,
    stored,
    successor,
)
from tests.support.tables import cases

SOAKED = stored("a", "Updated", wave="canary", soaked=True)
SHOP = OFFLINE | {"annotations": {"edgekube.io/connection": "intermittent"}}
FULL = {"conditions": [{"type": "DiskPressure", "status": "True"}]}
SECOND_WAVE = {"waves": (WaveStatus(name="canary", phase="Complete"),)}
UPDATED = [pod("a", "new")]


@cases(
    "pods, node, status, reason",
    {
        "offline in its trial": ([pod("a"), successor("a")], OFFLINE, {}, "NodeLost"),
        "back from a trial without a connection": (
            [pod("a"), successor("a", "Postponed")],
            {},
            {},
            "NodeLost",
        ),
        "offline in its soak": (UPDATED, OFFLINE, {}, "NodeLost"),
        "offline after its soak": (UPDATED, OFFLINE, SOAKED, "NodeLost"),
        "offline and evicted": ([], OFFLINE, stored("a", "Updated", revision="new"), "NodeLost"),
        "evicted from a full disk": ([], FULL, stored("a", "Updated", revision="new"), "NodeLost"),
        "disk is still full": ([], FULL, stored("a", "Deferred", reason="DiskFullAfterSwitch"), "NodeLost"),
        "shop is offline in its soak": (UPDATED, SHOP, {}, "NodeLost"),
        "shop is offline after its soak": (UPDATED, SHOP, SOAKED, "WaitingForNodes"),
        "not ready after its soak": ([pod("a", "new", ready=False)], {}, SOAKED, "WaitingForNodes"),
    },
)
def test_doubtful_node_holds_its_place_in_the_budget(pods, node, status, reason):
    def planned(budget):
        policy = {"waves": CANARY, "max_failures": budget}
        state = {"nodes": {"a": node}, "status": status | SECOND_WAVE, "max_unavailable": 2}
        return plan(observe([*pods, announced("b")], policy=policy, **state))

    assert (actions(planned(0)), planned(0).status.reason) == ({}, reason)
    assert actions(planned(1)) == {"b": "SWITCH"}


@cases(
    "state, revision",
    {
        "no free place": ({}, "old"),
        "free place": ({"max_unavailable": 2}, "new"),
        "already updated": ({"status": stored("b", "Updated", revision="new")}, "new"),
        "has data": ({"new_spec": {"volumes": [{"name": "data", "hostPath": {"path": "/data"}}]}}, "new"),
    },
)
def test_node_without_a_pod_joins_a_running_trial_only_within_max_unavailable(state, revision):
    observed = observe([pod("a"), successor("a")], daemon_nodes=frozenset("ab"), **state)
    assert plan(observed).revisions["b"] == revision


def test_failed_and_doubtful_nodes_share_one_budget():
    pods = [*UPDATED, announced("b"), pod("c")]
    state = {"nodes": {"a": OFFLINE}, "status": stored("c", "Failed")}
    assert actions(plan(observe(pods, policy={"max_failures": 1}, **state))) == {}
    assert actions(plan(observe(pods, policy={"max_failures": 2}, **state))) == {"b": "SWITCH"}


@cases("age, expected", {"less than an hour": (3659, {}), "an hour": (3660, {"b": "SWITCH"})})
def test_node_may_go_offline_when_it_has_worked_for_an_hour_after_its_soak(age, expected):
    nodes = plan(observe([*UPDATED, pod("b")], age=age)).status.nodes
    later = observe([*UPDATED, announced("b")], nodes={"a": OFFLINE}, status={"nodes": nodes})
    assert actions(plan(later)) == expected


def test_surviving_canary_does_not_finish_the_wave_of_a_lost_one():
    pods = [*UPDATED, pod("b", "new")]
    assert plan(observe(pods, age=60)).status.phase == "Complete"
    assert plan(observe(pods, age=60, nodes={"a": OFFLINE})).status.phase == "Blocked"


@cases("is_ready, expected", {"works": (True, {"b": "SWITCH"}), "is down": (False, {})})
def test_node_catches_up_only_while_the_revision_works_on_the_others(is_ready, expected):
    status = stored("a", "Updated", fallback_revision="new") | {"phase": "Complete", "stable_revision": "new"}
    assert (
        actions(plan(observe([pod("a", "new", ready=is_ready), announced("b")], status=status, age=90)))
        == expected
    )


@cases("is_ready, expected", {"works": (True, {"b": "SWITCH"}), "not ready": (False, {})})
def test_node_does_not_catch_up_while_the_others_are_unready_for_an_unknown_time(is_ready, expected):
    status = stored("a", "Updated", fallback_revision="new") | {"phase": "Complete", "stable_revision": "new"}
    pods = [pod("a", "new", ready=is_ready), announced("b")]
    assert actions(plan(observe(pods, status=status, max_unavailable=2))) == expected


@cases("was_ready, revision", {"worked": (True, "old"), "was down already": (False, "new")})
def test_failure_counts_only_if_the_node_worked_before(was_ready, revision):
    nodes = plan(observe([pod("a", ready=was_ready), pod("b")], age=90)).status.nodes
    pods = [pod("a"), successor("a", "RolledBack"), pod("b")]
    assert plan(observe(pods, policy={"waves": CANARY}, status={"nodes": nodes})).revisions["b"] == revision


@cases(
    "old_lost_at, phase",
    {"at the same time": (5, "Progressing"), "long before": (-60, "RolledBack")},
)
def test_outage_that_also_hits_the_stable_revision_only_makes_the_rollout_wait(old_lost_at, phase):
    observed = observe([pod("a", "new", ready=False), pod("b", ready=False)], age=40)
    for uid, since in (("a", 0), ("b", old_lost_at)):
        observed.health[uid] = observed.health[uid]._replace(has_lost_readiness=True, since=since)
    assert plan(observed).status.phase == phase


@cases(
    "same_on, expected", {"edit for another node": ("a", {}), "change for this node": ("", {"b": "SWITCH"})}
)
def test_node_that_is_lost_in_a_superseded_trial_holds_its_place(same_on, expected):
    def is_same_on(name, *revisions):
        return name == same_on and set(revisions) == {"older", "new"}

    canceled = successor("a", revision="older", update_id="older-0", deletionTimestamp=TIME)
    observed = observe([pod("a"), canceled, announced("b")], nodes={"a": OFFLINE}, is_same_on=is_same_on)
    assert actions(plan(observed)) == expected


@cases("others, phase", {"only node": ([], "RolledBack"), "another works": ([pod("b", "new")], "Complete")})
def test_revision_without_waves_is_rolled_back_if_it_fails_everywhere_within_the_budget(others, phase):
    status = stored("a", "Failed") | {"phase": "Complete", "stable_revision": "new"}
    assert plan(observe([*UPDATED, *others], policy={"max_failures": 1}, status=status)).status.phase == phase


@cases(
    "fallback, expected", {"has worked there": ("older", {}), "was never stable": ("new", {"b": "DOWNLOAD"})}
)
def test_undo_of_an_undo_forces_no_node_onto_a_failing_revision(fallback, expected):
    status = stored("b", "Pending", fallback_revision=fallback)
    status |= {"revision": "older", "stable_revision": "new", "tested_revision": "new"}
    pods = [pod("a", "new", waiting="CrashLoopBackOff"), pod("b", "older")]
    assert actions(plan(observe(pods, status=status))) == expected


def unchanged_on(nodes):
    return {"is_same_on": lambda node, first, second: first == second or node in nodes}


@cases(
    "state, phase",
    {
        "other node can test": ({}, "Progressing"),
        "other node is pinned": ({"spec": {"pins": {"b": "old"}}}, "RolledBack"),
        "other node is unaffected": (unchanged_on("b"), "RolledBack"),
    },
)
def test_failure_of_a_node_that_was_down_counts_if_no_other_can_test_the_revision(state, phase):
    status = stored("a", "Failed", was_down=True)
    assert plan(observe([pod("a"), pod("b")], status=status, **state)).status.phase == phase


@cases(
    "state, phase",
    {
        "one of three": ({}, "Progressing"),
        "one of two affected nodes": (unchanged_on("c"), "RolledBack"),
        "failed node is unaffected": (unchanged_on("a"), "Progressing"),
        "budget is unknown": ({"policy": None}, "Blocked"),
    },
)
def test_rollback_requires_that_the_affected_nodes_exceed_a_known_budget(state, phase):
    state = {"policy": {"max_failures": "34%"}, "status": stored("a", "Failed")} | state
    assert plan(observe([pod(name) for name in "abc"], **state)).status.phase == phase


@cases(
    "node, budget, lost",
    {"over the budget": (OFFLINE, 0, {"a"}), "within it": (OFFLINE, 1, set()), "shop": (SHOP, 0, set())},
)
def test_offline_node_holds_its_volumes_only_if_it_blocks_the_rollout(node, budget, lost):
    observed = observe(UPDATED, nodes={"a": node}, status=SOAKED, policy={"max_failures": budget})
    assert plan(observed).lost == lost


@cases("node, phase", {"offline": (SHOP, "Progressing"), "full": (SHOP | FULL | {"ready": True}, "Blocked")})
def test_intermittent_connection_does_not_explain_a_full_disk(node, phase):
    status = stored("a", "Updated", revision="new", soaked=True)
    assert plan(observe([pod("b")], nodes={"a": node}, status=status)).status.phase == phase


@cases(
    "state, node, action",
    {
        "soaking": ("Updated", {}, None),
        "failed": ("Failed", {}, "DOWNLOAD"),
        "offline": ("Updated", OFFLINE, "DOWNLOAD"),
    },
)
def test_edit_does_not_wait_for_a_soak_that_cannot_finish(state, node, action):
    fleet = {"status": stored("a", state, carried_over=True), "policy": {"max_failures": 1, "waves": CANARY}}
    assert actions(plan(observe([*UPDATED, pod("b")], nodes={"a": node}, **fleet))).get("b") == action


@cases(
    "canary, state, updated",
    {
        "not ready for longer than a soak": (pod("c", "older", ready=False), {"age": 60}, "c"),
        "unstable": (pod("c", "older"), {"interruptions": 3}, "c"),
        "offline": (pod("c", "older", ready=False), {"nodes": {"c": OFFLINE}}, "a"),
    },
)
def test_troubled_canary_gets_its_own_edit_first_unless_it_is_offline(canary, state, updated):
    state = state | {"is_same_on": lambda node, *pair: node == "a" and set(pair) == {"older", "new"}}
    result = plan(observe([pod("a"), canary], policy={"waves": CANARY}, **state))
    assert actions(result) == {updated: "DOWNLOAD"}


BROKEN = pod("a", ready=False)
OLDER = announced("b", revision="older")
WAS_BROKEN = {"needs_repair": True, "was_down": True}
CAUGHT_UP = {"phase": "Complete", "stable_revision": "new"}


def behind(pods, *, a=(), b=(), status=(), age=90, **state):
    """Plan a rollout in which node a has the fallback "old", and node b has missed that revision."""
    nodes = (
        NodeProgress(name="a", **{"state": "Pending", "fallback_revision": "old", **dict(a)}),
        NodeProgress(name="b", **{"state": "Offline", "fallback_revision": "older", **dict(b)}),
    )
    status = {"nodes": nodes, "stable_order": ("older", "old"), **dict(status)}
    return plan(observe(pods, status=status, age=age, max_unavailable=3, **state))


@cases(
    "pods, state",
    {
        "before its update": ([BROKEN], {}),
        "in its trial": ([BROKEN, successor("a")], {"a": WAS_BROKEN}),
        "in its soak": (UPDATED, {"a": WAS_BROKEN, "age": 59}),
        "failed again": ([BROKEN], {"a": WAS_BROKEN | {"state": "Failed"}, "status": CAUGHT_UP}),
        "its pod is created again": (
            [],
            {"a": WAS_BROKEN, "status": {"replacements": {"a": "a"}}, "missing": 1},
        ),
        "briefly ready at an edit": ([pod("a")], {"a": WAS_BROKEN, "status": {"revision": "old"}, "age": 1}),
        "only one pod works": ([pod("a1"), pod("a2", "new", ready=False)], {"a": WAS_BROKEN}),
        "offline": ([BROKEN], {"a": WAS_BROKEN, "nodes": {"a": OFFLINE}}),
        "the older revision was only pinned": ([BROKEN], {"status": {"stable_order": ("old",)}}),
        "beyond the budget": ([BROKEN, pod("c", ready=False)], {"policy": {"max_failures": 1}}),
    },
)
def test_broken_node_keeps_an_older_node_from_later_revisions(pods, state):
    planned = behind([*pods, OLDER], **state)
    assert actions(planned).get("b") != "SWITCH"
    assert (planned.status.nodes[1].state, planned.status.nodes[1].reason) == ("Deferred", "AwaitsRepair")
    assert planned.status.nodes[0].needs_repair


@cases(
    "pods, state",
    {
        "never broken": ([pod("a")], {"age": 1}),
        "stopped for its trial": ([BROKEN, successor("a")], {}),
        "repaired by the new revision": (UPDATED, {"a": WAS_BROKEN}),
        "recovered by itself": ([pod("a")], {"a": WAS_BROKEN | {"state": "Failed"}}),
        "no longer runs the app": ([], {"a": WAS_BROKEN | {"state": "Failed"}}),
        "broken by a revision that was never stable": (
            [BROKEN],
            {"status": {"stable_order": ("older",), "stable_revision": "older"}},
        ),
        "within the budget": ([BROKEN], {"policy": {"max_failures": 1}}),
        "pinned": ([BROKEN], {"spec": {"pins": {"a": "old"}}}),
        "equally old": ([pod("a", "older", ready=False)], {"a": {"fallback_revision": "older"}}),
        "one of two is equally old": (
            [pod("a", "older", ready=False), pod("c", ready=False)],
            {"a": {"fallback_revision": "older"}, "policy": {"max_failures": 1}},
        ),
        "recovering with the current revision": (
            UPDATED,
            {"a": WAS_BROKEN | {"fallback_revision": "new"}, "status": CAUGHT_UP, "age": 30},
        ),
    },
)
def test_older_node_is_updated_unless_too_many_later_nodes_are_broken(pods, state):
    assert actions(behind([*pods, OLDER], **state))["b"] == "SWITCH"


@cases(
    "older, state",
    {
        "broken too": (pod("b", "older", ready=False), {}),
        "has switched": (pod("b", "new"), {}),
        "offline": (OLDER, {"nodes": {"b": OFFLINE}}),
        "unaffected": (pod("b", "older"), {"status": {"phase": "RolledBack"}}),
        "must go back": (pod("b", "bad"), {"status": {"withdrawn_revisions": ("bad",)}}),
    },
)
def test_only_a_working_node_that_is_due_awaits_a_repair(older, state):
    assert behind([BROKEN, older], **state).status.nodes[1].reason != "AwaitsRepair"


def test_older_node_that_loses_its_pod_gets_its_own_revision_again():
    assert behind([BROKEN], daemon_nodes=frozenset("ab")).revisions["b"] == "older"
    assert behind([pod("a")], daemon_nodes=frozenset("ab")).revisions["b"] == "new"


def test_wave_with_only_older_nodes_names_the_broken_node_to_pin():
    status = behind([BROKEN, OLDER], a=WAS_BROKEN | {"state": "Failed"}).status
    assert status.phase == "Blocked"
    assert "`edgekube rollout pin deployment/app a -n default`" in status.message
    offline = behind([BROKEN, OLDER], a=WAS_BROKEN | {"state": "Failed"}, nodes={"b": OFFLINE}).status
    assert "Wait until one is online" in offline.message


def test_broken_shop_that_is_switched_off_does_not_hide_the_older_node():
    status = behind([BROKEN, OLDER], a=WAS_BROKEN, nodes={"a": SHOP}).status
    assert (status.phase, status.reason) == ("Blocked", "NoUsableNode")


def test_order_of_the_stable_revisions_ends_with_the_present_one_and_omits_deleted_ones():
    status = behind([BROKEN], status={"stable_order": ("deleted", "old", "older")}).status
    assert status.stable_order == ("older", "old")


def test_replacement_of_an_older_nodes_pod_gets_that_nodes_revision():
    assert not behind([pod("a"), OLDER], spec={"paused": True}).status.replacements
    assert not behind([BROKEN, OLDER], nodes={"b": OFFLINE}).status.replacements
    assert not behind([BROKEN, OLDER, successor("b")]).status.replacements
    assert not behind([BROKEN, OLDER], spec={"pins": {"b": "older"}}).status.replacements
    assert not behind([BROKEN, pod("b", "new")]).status.replacements
    replacements = behind([BROKEN, OLDER]).status.replacements
    assert behind([BROKEN], status={"replacements": replacements}, missing=1).revisions["b"] == "older"


@cases("state, wave", {"awaits the repair": ({}, "pilot"), "is offline": (OFFLINE, "rest")})
def test_broken_node_joins_an_earlier_wave_that_waits_for_its_repair(state, wave):
    def selecting(name):
        return Wave(name=name, nodes=1, node_selector=LabelSelector(match_labels={"wave": name}))

    nodes = {"b": {"labels": {"wave": "pilot"}} | state, "c": {"labels": {"wave": "canary"}}}
    policy = {"waves": (selecting("canary"), selecting("pilot"))}
    a, _, c = behind([BROKEN, OLDER, pod("c")], nodes=nodes, policy=policy).status.nodes
    assert (a.wave, c.wave) == (wave, "canary")


FAILING = pod("a", "new", ready=False)


@cases(
    "pods, state, expected",
    {
        "stable revision is failing": ([FAILING, OLDER], {}, {"b": "b"}),
        "paused": ([*UPDATED, OLDER], {"spec": {"paused": True}}, {"b": "b"}),
        "stable revision works": ([*UPDATED, OLDER], {}, {}),
        "offline": ([FAILING, OLDER], {"nodes": {"b": OFFLINE}}, {}),
        "has switched": ([FAILING, pod("b", "new")], {}, {}),
        "pinned": ([FAILING, OLDER], {"spec": {"paused": True, "pins": {"b": "older"}}}, {}),
        "paused before its wave": ([*UPDATED, OLDER], {"spec": {"paused": True}, "status": {}}, {}),
    },
)
def test_deleting_a_pod_does_not_make_a_held_node_catch_up(pods, state, expected):
    planned = behind(pods, a={"fallback_revision": "new"}, **{"status": CAUGHT_UP} | state)
    assert planned.status.replacements == expected
