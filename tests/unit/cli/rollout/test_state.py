"""Tests how the state of a rollout is described."""

import msgspec
import pytest

from edgekube.api.edge.problems import ListedProblem
from edgekube.api.kinds.edgekube_rollouts_v1 import NodeProgress, StagedRollout, StagedRolloutStatus
from edgekube.api.types import apps_v1, core_v1
from edgekube.cli.names import Name
from edgekube.cli.rollout.state import Evidence, state_of
from edgekube.cli.rollout.workloads import Target
from edgekube.lib.problems import Problem, Subject
from tests.support.tables import cases

READY = NodeProgress(name="pi", state="Updated")
STARTING = NodeProgress(name="pi", state="Updated", reason="NotReady")
OFFLINE = NodeProgress(name="barn", state="Offline")
DEFERRED = NodeProgress(name="barn", state="Deferred")
PINNED = NodeProgress(name="pi", state="Pinned")
PINNED_OFFLINE = NodeProgress(name="barn", state="Pinned", reason="NodeOffline")
DOWNLOADING = NodeProgress(name="pi", state="Downloading")
FAILED = NodeProgress(name="barn", state="Failed")
SOAKED = NodeProgress(name="pi", state="Updated", soaked=True)


def stable(workload_type, nodes, *, desired):
    """Return a workload whose revision is stable. It had no waves unless a node has soaked."""
    ready = nodes.count(READY) + nodes.count(SOAKED) + nodes.count(DOWNLOADING)
    tree = {
        "metadata": {"generation": 1},
        "spec": {"replicas": desired, "selector": {}, "template": {"spec": {"containers": []}}},
        "status": {
            "observedGeneration": 1,
            "replicas": desired,
            "updatedReplicas": desired,
            "readyReplicas": ready,
            "desiredNumberScheduled": desired,
            "updatedNumberScheduled": desired,
            "currentNumberScheduled": desired,
            "numberMisscheduled": 0,
            "numberReady": ready,
        },
    }
    rollout = StagedRollout(status=StagedRolloutStatus(phase="Complete", nodes=nodes))
    return Target(Name(workload_type.__name__, "shop", "web"), msgspec.convert(tree, workload_type), rollout)


def pod(node, *, is_ready=False, **metadata):
    status = {"conditions": [{"type": "Ready", "status": str(is_ready)}]}
    tree = {"metadata": metadata, "spec": {"nodeName": node, "containers": []}, "status": status}
    return msgspec.convert(tree, core_v1.Pod)


def problem(reason):
    subject = Subject("StatefulSet", "shop", "web")
    return ListedProblem.of(Problem(reason=reason, subject=subject, message="The cause.", nodes=("barn",)))


@pytest.mark.parametrize(
    ("count", "text"), [(0, "The workload has no pods."), (1, "The pods are updated and ready.")]
)
def test_only_existing_pods_are_described_as_ready(count, text):
    tree = {
        "metadata": {"generation": 1},
        "spec": {"replicas": count, "selector": {}, "template": {"spec": {"containers": []}}},
        "status": {"observedGeneration": 1, "updatedReplicas": count, "readyReplicas": count},
    }
    target = Target(Name("Deployment", "shop", "web"), msgspec.convert(tree, apps_v1.Deployment), None)
    assert state_of(target, Evidence()) == ("Complete", text)


@pytest.mark.parametrize("workload_type", [apps_v1.Deployment, apps_v1.StatefulSet, apps_v1.DaemonSet])
@pytest.mark.parametrize(
    ("nodes", "phase"),
    [
        ((), "Progressing"),
        ((STARTING, STARTING), "Progressing"),
        ((READY, STARTING), "Progressing"),
        ((OFFLINE, OFFLINE), "Progressing"),
        ((READY, DEFERRED), "Complete"),
        ((READY,), "Progressing"),
        ((PINNED, PINNED), "Progressing"),
        ((READY, PINNED), "Progressing"),
        ((DOWNLOADING, DOWNLOADING), "Progressing"),
        ((SOAKED, DOWNLOADING), "Progressing"),
        ((SOAKED,), "Progressing"),
        ((SOAKED, FAILED), "Complete"),
        ((READY, PINNED_OFFLINE), "Complete"),
        ((READY, OFFLINE), "Complete"),
        ((READY, READY), "Complete"),
    ],
)
def test_stable_revision_is_complete_only_when_its_online_pods_are_ready(workload_type, nodes, phase):
    evidence = Evidence(pods=[pod("barn")])
    assert state_of(stable(workload_type, nodes, desired=2), evidence)[0] == phase


@pytest.mark.parametrize(("reason", "phase"), [("", "Progressing"), ("NodeLost", "Blocked")])
def test_late_node_of_a_halted_rollout_is_reported_as_blocked(reason, phase):
    status = StagedRolloutStatus(phase="Complete", reason=reason, nodes=(SOAKED, DOWNLOADING))
    target = stable(apps_v1.Deployment, status.nodes, desired=2)
    assert state_of(target._replace(rollout=StagedRollout(status=status)), Evidence())[0] == phase


TERMINATING = pod("barn", deletionTimestamp="2026-01-01T00:00:00Z")


@cases(
    "workload_type, node, pods, phase",
    {
        "two pods of an offline node": (apps_v1.Deployment, OFFLINE, [pod("barn")] * 2, "Complete"),
        "unscheduled pod": (apps_v1.Deployment, OFFLINE, [pod("barn"), pod("")], "Progressing"),
        "pod that was not created": (apps_v1.Deployment, FAILED, [pod("barn")], "Progressing"),
        "ready pod of a failed node": (
            apps_v1.Deployment,
            FAILED,
            [pod("barn"), pod("barn", is_ready=True)],
            "Progressing",
        ),
        "replaced pod": (apps_v1.Deployment, OFFLINE, [pod("barn"), TERMINATING], "Progressing"),
        "pod that keeps its name": (apps_v1.StatefulSet, OFFLINE, [pod("barn"), TERMINATING], "Complete"),
    },
)
def test_offline_or_failed_node_excuses_only_its_own_unready_pods(workload_type, node, pods, phase):
    assert state_of(stable(workload_type, (SOAKED, node), desired=3), Evidence(pods=pods))[0] == phase


@pytest.mark.parametrize("nodes", [(OFFLINE,), (PINNED_OFFLINE,), ()])
def test_daemon_set_without_pods_needs_evidence_that_it_selects_no_node(nodes):
    target = stable(apps_v1.DaemonSet, nodes, desired=0)
    assert state_of(target, Evidence())[0] == "Blocked"
    assert state_of(target, Evidence(problems=[problem("DaemonSetWithoutNodes")]))[0] == "Complete"


@cases(
    "reason, hosts, phase",
    {
        "crash loop": ("CrashLoopBackOff", ["pi", "barn"], "Blocked"),
        "slow download": ("PodStarting", ["pi", "barn"], "Progressing"),
        "all pods are offline": ("NodeNotReady", ["barn", "barn"], "Blocked"),
        "one pod is offline and one is starting": ("NodeNotReady", ["pi", "barn"], "Progressing"),
    },
)
def test_first_revision_is_blocked_only_if_it_cannot_start(reason, hosts, phase):
    evidence = Evidence(problems=[problem(reason)], pods=list(map(pod, hosts)))
    found, message = state_of(stable(apps_v1.StatefulSet, (), desired=2), evidence)
    assert (found, "The cause." in message) == (phase, phase == "Blocked")


@pytest.mark.parametrize("reason", ["ProbeFailed", "InitContainerWaiting"])
@cases(
    "progress, seconds, phase",
    {
        "early": ("NewReplicaSetAvailable", 599, "Progressing"),
        "late": ("NewReplicaSetAvailable", 600, "Blocked"),
        "server's deadline is running": ("ReplicaSetUpdated", 900, "Progressing"),
    },
)
def test_slow_start_blocks_only_after_the_deadline(reason, progress, seconds, phase):
    target = stable(apps_v1.Deployment, (), desired=2)
    conditions = (apps_v1.DeploymentCondition(type="Progressing", status="True", reason=progress),)
    status = msgspec.structs.replace(target.workload.status, conditions=conditions)
    target = target._replace(workload=msgspec.structs.replace(target.workload, status=status))
    slow = msgspec.structs.replace(problem(reason), since="1970-01-01T00:00:10Z")
    assert state_of(target, Evidence(problems=[slow], now=10 + seconds))[0] == phase


@pytest.mark.parametrize(("updated", "phase"), [(1, "Progressing"), (2, "Blocked")])
def test_problem_does_not_block_an_update_that_may_fix_it(updated, phase):
    target = stable(apps_v1.StatefulSet, (), desired=2)
    status = msgspec.structs.replace(target.workload.status, updated_replicas=updated)
    target = Target(target.name, msgspec.structs.replace(target.workload, status=status), None)
    assert state_of(target, Evidence(problems=[problem("CrashLoopBackOff")]))[0] == phase
