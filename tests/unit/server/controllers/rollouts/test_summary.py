"""Tests when a wave counts as finished, and what the status of a rollout reports."""

from edgekube.api.kinds.edgekube_rollouts_v1 import NodeProgress, StagedRolloutStatus
from edgekube.server.controllers.rollouts.plan import plan
from edgekube.server.controllers.rollouts.summary import Evidence, Halt, summarize
from tests.support.rollout_states import CANARY, FIRST_REVISION, OFFLINE, observe, pod
from tests.support.tables import cases


def summary(first, last, *, current=0, phase="Progressing", halt=None):
    """Summarize two waves, given the states of their nodes as words. "Soaked" is a kind of "Updated"."""
    nodes = tuple(
        NodeProgress(
            name=f"{wave}{number}",
            wave=wave,
            state=state.replace("Soaked", "Updated"),
            soaked=state == "Soaked",
            revision="new" if state in {"Soaked", "Updated"} else "old",
        )
        for wave, states in (("first", first), ("last", last))
        for number, state in enumerate(states.split())
    )
    status = StagedRolloutStatus(phase=phase, revision="new", stable_revision="old", nodes=nodes)
    evidence = Evidence(frozenset(node.name for node in nodes if node.soaked), is_confirmed=True)
    return summarize(status, ("first", "last"), current=current, halt=halt, evidence=evidence)


@cases(
    "first, last, current, expected",
    {
        "updating": ("Updated Switching", "Pending", 0, "Progressing Updating Pending"),
        "soaking": ("Updated Offline", "Pending", 0, "Progressing Soaking Pending"),
        "offline": ("Offline", "Pending", 0, "Blocked Updating Pending"),
        "deferred": ("Deferred", "Pending", 0, "Blocked Updating Pending"),
        "passed without a deferred node": ("Soaked Deferred", "Pending", 0, "Progressing Complete Updating"),
        "failed": ("Failed", "Pending", 0, "RolledBack RolledBack Pending"),
        "passed": ("Soaked", "Pending", 0, "Progressing Complete Updating"),
        "later wave is offline": ("Soaked", "Offline", 1, "Blocked Complete Updating"),
        "later wave is empty": ("Soaked", "", 1, "Complete Complete Complete"),
        "later wave has failed": ("Soaked", "Failed", 1, "RolledBack Complete RolledBack"),
        "all nodes have left": ("", "", 1, "Blocked Complete Updating"),
        "only a failure remains": ("", "Failed", 1, "RolledBack Complete RolledBack"),
    },
)
def test_phases_of_the_rollout_and_of_its_waves(first, last, current, expected):
    status = summary(first, last, current=current)
    assert [each.phase for each in (status, *status.waves)] == expected.split()


def test_wave_counts_its_own_nodes():
    status = summary("Updated Failed Failed Offline Offline Offline Deferred", "Offline")
    wave = status.waves[0]
    assert (wave.total, wave.updated, wave.failed, wave.offline) == (7, 1, 2, 3)
    assert "runs on 1 of 7 nodes" in status.message


def test_failure_after_the_end_of_a_rollout_is_reported():
    halt = Halt("Blocked", "TooManyFailures", "A node failed.")
    status = summary("Soaked", "Failed", current=2, phase="Complete", halt=halt)
    assert (status.phase, status.reason) == ("Complete", "TooManyFailures")
    assert status.message.endswith("runs on 1 of 2 nodes. A node failed.")


def test_stable_revision_does_not_run_on_a_node_whose_pod_is_not_ready():
    pods = [pod("a", "new"), pod("b", "new", waiting="ErrImagePull")]
    assert "runs on 1 of 2 nodes" in plan(observe(pods, status=FIRST_REVISION)).status.message


@cases(
    "state, cause",
    {
        "offline": (OFFLINE, "The node is offline"),
        "full disk": (
            {"conditions": [{"type": "DiskPressure", "status": "True"}]},
            "The node's disk is full",
        ),
    },
)
def test_wave_without_a_usable_node_names_a_node_and_its_cause(state, cause):
    status = plan(observe([pod("a")], policy={"waves": CANARY}, nodes={"a": state})).status
    assert (status.phase, status.reason) == ("Blocked", "NoUsableNode")
    assert f"Node a: {cause}" in status.message


def test_blocked_wave_does_not_name_a_failed_node_as_the_one_to_wait_for():
    assert "Node first1:" in summary("Failed Offline", "Pending").message
