"""Tests that only a failure or the owner's rollback starts an older revision on the data of a newer one."""

import pytest
from msgspec.structs import asdict, replace

from edgekube.server.controllers.rollouts.downgrades import protected_pods
from edgekube.server.controllers.rollouts.members import members_of
from edgekube.server.controllers.rollouts.plan import plan
from edgekube.server.controllers.rollouts.reconciler import Directions
from edgekube.server.controllers.rollouts.recreation import stranded_claims, with_inheritance
from edgekube.server.controllers.rollouts.workload import replicas_of
from tests.support.rollout_states import (
    CANARY,
    OFFLINE,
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

CLAIM = {"volumes": [{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]}
FOLDER = {"volumes": [{"name": "data", "hostPath": {"path": "/data"}}]}
DEVICE = {"volumes": [{"name": "data", "hostPath": {"path": "/dev/ttyUSB0"}}]}
SUPERSEDED = {"revisions": {"old": 1, "between": 2, "new": 3}, "policy": {"waves": CANARY}}
PINNED = {"spec": {"pins": {"b": "old"}}}
TOLERANT = {"policy": {"max_failures": 1}}
COMPLETE = {"phase": "Complete", "stable_revision": "new"}
PATHS = {
    "further change": ("between", CLAIM, SUPERSEDED),
    "further change with a hostPath": ("between", FOLDER, SUPERSEDED),
    "further change that fails": ("between", CLAIM, SUPERSEDED | {"status": stored("b", "Failed")}),
    "pin": ("new", CLAIM, PINNED),
    "pin after the rollout": ("new", CLAIM, PINNED | {"status": COMPLETE, "owner": owner("StatefulSet")}),
    "move to a failed node": ("new", CLAIM, TOLERANT | {"status": stored("b", "Failed", revision="old")}),
}


def directions(pods, state):
    observed = observe(pods, **state)
    planned = plan(observed)
    status = with_inheritance(planned.status, observed.workload, steps=planned.steps)
    return Directions(
        rollout=replace(observed.rollout, status=status),
        revisions=planned.revisions,
        stranded_claims=stranded_claims(status, observed.workload, lost=planned.lost),
    )


def goes_back(subject, state):
    steps = plan(observe([pod("a"), subject], **state)).steps
    return any(step.replica.pod == subject and step.goal.revision == "old" for step in steps)


@cases("revision, volume, state", PATHS)
def test_working_pod_with_data_and_its_replacement_keep_their_revision(revision, volume, state):
    subject = pod("b", revision, spec=volume)
    for _ in range(2):
        assert not goes_back(subject, state)
        state = state | {"status": asdict(directions([pod("a"), subject], state).rollout.status)}
    after_deletion = directions([pod("a")], state | {"missing": 1})
    created = after_deletion.replacement("b", lambda each: pod("b", each, spec=volume))
    assert created.spec.containers[0].image == f"app:{revision}"


@cases("revision, volume, state", PATHS)
def test_pod_without_data_and_pod_that_is_down_go_back(revision, volume, state):
    assert goes_back(pod("b", revision, spec=DEVICE), state)
    assert goes_back(pod("b", revision, spec=volume, ready=False), state | {"age": 100})


@pytest.mark.parametrize("revision", ["between", "new"])
def test_abort_returns_a_pod_with_data(revision):
    assert goes_back(pod("b", revision, spec=CLAIM), SUPERSEDED | {"spec": {"aborted_revision": "new"}})


def test_pod_that_has_failed_goes_back_although_it_is_ready_again():
    state = TOLERANT | {"status": stored("b", "Failed", revision="new")}
    assert goes_back(pod("b", "new", spec=CLAIM), state)


def test_failed_download_of_a_kept_pod_is_canceled():
    subject = announced("b", "DownloadFailed", revision="between", spec=CLAIM)
    assert actions(plan(observe([subject], **SUPERSEDED))) == {"b": "CANCEL"}


def test_status_explains_a_pin_that_is_not_applied():
    (node,) = plan(observe([pod("b", "new", spec=CLAIM)], **PINNED)).status.nodes
    assert (node.state, node.reason) == ("Pinned", "NewerData")


def test_old_pod_that_a_failover_has_left_behind_does_not_decide_the_revision_of_the_data():
    replaced = {"type": "edgekube.io/NodeOffline", "status": "True", "reason": "Replaceable"}
    pods = [pod("a", spec=CLAIM, conditions=[replaced]), pod("b", "new", spec=CLAIM)]
    assert directions(pods, {"nodes": {"a": {"ready": False}}}).rollout.status.data_revisions == {
        "data": "new"
    }


@cases("nodes, expected", {"online": ({}, {"data": "new"}), "lost": ({"a": OFFLINE}, {})})
def test_replacement_goes_back_like_the_node_that_was_lost_in_its_trial(nodes, expected):
    pods = [pod("a", spec=CLAIM), successor("a", spec=CLAIM)]
    state = {"nodes": nodes, "status": {"data_revisions": {"data": "new"}}}
    assert directions(pods, state).rollout.status.data_revisions == expected


@cases(
    "state, may_move",
    {
        "budget is exceeded": ({}, False),
        "rollout is also paused": ({"spec": {"paused": True}}, False),
        "policy tolerates the loss": (TOLERANT, True),
        "owner has pinned the node": (PINNED, True),
        "owner has aborted": ({"spec": {"aborted_revision": "new"}}, True),
    },
)
@pytest.mark.parametrize("left", [[], [pod("b", "new", spec=CLAIM)]], ids=["removed", "left"])
def test_revision_follows_its_volume_from_a_lost_node_only_within_the_budget(left, state, may_move):
    status = stored("b", "Updated", revision="new") | {"data_revisions": {"data": "new"}}
    result = directions(left, {"nodes": {"b": OFFLINE}, "status": status} | state)
    assert result.may_create(pod("c", spec=CLAIM)) is may_move


def after_removal(history, **state):
    """Return the directions after the pods of the offline node a have been removed one by one."""
    status = {}
    for pods in (*history, []):
        result = directions(
            pods, state | {"nodes": {"a": OFFLINE}, "status": status, "missing": 0 if pods else 1}
        )
        status = asdict(result.rollout.status)
    return result


IN_PLACE = replace(in_place("a", "Trial"), spec=pod("a", "new", spec=CLAIM).spec)
SUCCESSOR = successor("a", spec=CLAIM)


@cases(
    "kind, history, volume, revision",
    {
        "trial in place": ("StatefulSet", [[IN_PLACE]], CLAIM, "old"),
        "successor is removed last": (
            "Deployment",
            [[pod("a", spec=CLAIM), SUCCESSOR], [SUCCESSOR]],
            CLAIM,
            "old",
        ),
        "no data": ("StatefulSet", [[pod("a", "new")]], {}, "old"),
        "may return to its hostPath": ("StatefulSet", [[pod("a", "new", spec=FOLDER)]], FOLDER, "new"),
    },
)
def test_revision_does_not_spread_from_a_node_that_is_out_of_service(kind, history, volume, revision):
    result = after_removal(history, owner=owner(kind))
    created = result.replacement("a", lambda each: pod("a", each, spec=volume))
    assert (created.spec.containers[0].image, result.may_create(created)) == (f"app:{revision}", True)


@pytest.mark.parametrize("volume", [CLAIM, {}], ids=["claim", "no claim"])
def test_status_names_the_decision_if_a_removed_pod_is_not_replaced(volume):
    result = after_removal([[successor("a", "Committed", spec=volume)]])
    is_named = "`edgekube rollout pin deployment/app a -n default`" in result.rollout.status.message
    assert (is_named, result.may_create(pod("a", spec=volume))) == (bool(volume), not volume)


def test_lost_node_does_not_hold_the_volume_of_another_node():
    result = directions([pod("a", "new", spec=CLAIM), pod("b", "new")], {"nodes": {"b": OFFLINE}})
    assert result.may_create(pod("c", spec=CLAIM))


@cases(
    "cause, volume, phase, steps",
    {
        "outage": ("RegistryUnreachable", CLAIM, "Progressing", {}),
        "volume is unavailable": ("WaitingForData", CLAIM, "Progressing", {}),
        "mistyped tag": ("ImageNotFound", CLAIM, "RolledBack", {"a": "RECREATE"}),
        "no data": ("RegistryUnreachable", DEVICE, "Progressing", {"a": "RECREATE"}),
    },
)
def test_outage_does_not_start_the_old_version_on_newer_data(cause, volume, phase, steps):
    condition = {"type": "cause.edgekube.io/main", "status": "True", "reason": cause}
    subject = pod("a", "new", waiting="ImagePullBackOff", spec=volume, conditions=[condition])
    result = plan(observe([subject], age=100))
    assert (result.status.phase, actions(result)) == (phase, steps)


@pytest.mark.parametrize("others", [[], [pod("b2")]], ids=["alone", "guest"])
@pytest.mark.parametrize("waves", [(), CANARY], ids=["open wave", "later wave"])
def test_moved_pod_that_cannot_pull_its_image_returns_to_the_previous_version(others, waves):
    condition = {"type": "cause.edgekube.io/main", "status": "True", "reason": "RegistryUnreachable"}
    moved = pod("b", "new", waiting="ImagePullBackOff", conditions=[condition])
    pods = [pod("a"), *others]
    state = {"policy": {"waves": waves}, "age": 100}
    first = plan(observe([*pods, moved], status=stored("b", "Pending", wave="rest"), **state))
    assert actions(first)["b"] == "RECREATE"
    second = plan(observe(pods, status=asdict(first.status), missing=1, **state))
    assert (second.status.phase, second.revisions["b"]) == ("Progressing", "old")


def is_protected(pods, *, status=(), crashed_at=None, **state):
    """Return whether pod b keeps its revision although the goal of its node is "older"."""
    revisions = {"older": 1, "old": 2, "between": 3, "new": 4}
    observed = observe(pods, status={"revisions": revisions, **dict(status)}, age=10, **state)
    observed.health["b"] = observed.health["b"]._replace(crashed_at=crashed_at)
    status = observed.rollout.status
    members = members_of(observed, replicas_of(observed.workload), status=status, owed={})
    return "b" in protected_pods(observed, members["b"], status=status, goal="older")


@cases(
    "revision, state, expected",
    {
        "works": ("between", {}, True),
        "is not newer": ("oldest", {}, False),
        "withdrawn": ("between", {"status": {"withdrawn_revisions": ("between",)}}, False),
        "crash": ("between", {"crashed_at": 0}, False),
        "fails its update": ("new", {"interruptions": 3, "policy": {"soak_seconds": 10}}, False),
        "node is pinned": ("between", {"spec": {"pins": {"b": "older"}}}, False),
        "single crash of the stable revision": ("old", {"crashed_at": 0}, True),
        "another revision is aborted": ("old", {"status": {"reason": "Aborted"}}, True),
        "another revision has failed": ("between", {"status": stored("b", "Failed", revision="new")}, True),
    },
)
def test_host_data_is_protected_until_its_own_revision_is_given_up(revision, state, expected):
    assert is_protected([pod("b", revision, spec=FOLDER)], **state) is expected


def test_protection_does_not_keep_a_trial_from_ending():
    subject = pod("b", "between", spec=CLAIM)
    assert is_protected([subject])
    assert not is_protected([subject, successor("b")])


@pytest.mark.parametrize("volume", [CLAIM, {}], ids=["claim", "no claim"])
def test_status_names_the_decision_if_a_lost_node_still_has_a_pod_with_a_claim(volume):
    pods = [pod("a", "new", spec=volume), pod("a2", "new")]
    state = {"nodes": {"a": OFFLINE}, "status": {"data_revisions": {"data": "new"}}}
    assert ("edgekube rollout abort" in plan(observe(pods, **state)).status.message) is bool(volume)


@cases(
    "nodes, reason",
    {
        "protected": ({}, "NewerData"),
        "offline": ({"b": OFFLINE}, "NodeOffline"),
    },
)
def test_protection_does_not_hide_an_outage(nodes, reason):
    (node,) = plan(observe([pod("b", "new", spec=CLAIM)], nodes=nodes, **PINNED)).status.nodes
    assert node.reason == reason


def test_failed_node_records_its_return_so_that_a_pod_that_arrives_later_is_protected():
    state = TOLERANT | {"status": stored("b", "Failed", revision="new")}
    status = plan(observe([pod("a"), pod("b")], **state)).status
    assert goes_back(pod("b", "new", spec=CLAIM), state)
    assert not goes_back(pod("b", "new", spec=CLAIM), state | {"status": asdict(status)})
