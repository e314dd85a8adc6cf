"""Tests how the state of a rollout is described."""

import math
from contextlib import nullcontext
from types import SimpleNamespace

import msgspec
import pytest

from edgekube.api.errors import Forbidden, ServiceUnavailable
from edgekube.api.kinds.edgekube_rollouts_v1 import NodeProgress, StagedRollout, StagedRolloutStatus
from edgekube.api.types import apps_v1
from edgekube.cli.names import Name
from edgekube.cli.parsing import UsageError
from edgekube.cli.rollout import progress, workloads
from edgekube.cli.rollout.progress import state_of
from edgekube.cli.rollout.workloads import Target
from edgekube.client.errors import Unreachable

READY = NodeProgress(name="pi", state="Updated")
STARTING = NodeProgress(name="pi", state="Updated", reason="NotReady")
OFFLINE = NodeProgress(name="pi", state="Offline")
PINNED = NodeProgress(name="pi", state="Pinned")
PINNED_OFFLINE = NodeProgress(name="pi", state="Pinned", reason="NodeOffline")
DOWNLOADING = NodeProgress(name="pi", state="Downloading")
FAILED = NodeProgress(name="pi", state="Failed")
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


def watch(monkeypatch, read, *, sleeps, timeout):
    """Run `rollout status` with a clock in which each sleep lasts a minute, and return the exit code."""
    monkeypatch.setattr(workloads, "find", read)
    monkeypatch.setattr(workloads, "read", read)
    clock = SimpleNamespace(sleep=sleeps.append, monotonic=lambda: 60 * len(sleeps))
    monkeypatch.setattr(progress, "time", clock)
    monkeypatch.setattr("edgekube.cli.progress.time", clock)
    options = SimpleNamespace(workload="web", watch=True, timeout=timeout, output="json")
    return progress.run_status(None, options)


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
    assert state_of(target) == ("Complete", text)


@pytest.mark.parametrize("workload_type", [apps_v1.Deployment, apps_v1.StatefulSet, apps_v1.DaemonSet])
@pytest.mark.parametrize(
    ("nodes", "phase"),
    [
        ((), "Progressing"),
        ((STARTING, STARTING), "Progressing"),
        ((READY, STARTING), "Progressing"),
        ((OFFLINE, OFFLINE), "Progressing"),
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
    assert state_of(stable(workload_type, nodes, desired=2))[0] == phase


@pytest.mark.parametrize(("reason", "phase"), [("", "Progressing"), ("NodeLost", "Blocked")])
def test_late_node_of_a_halted_rollout_is_reported_as_blocked(reason, phase):
    status = StagedRolloutStatus(phase="Complete", reason=reason, nodes=(SOAKED, DOWNLOADING))
    target = stable(apps_v1.Deployment, status.nodes, desired=2)
    assert state_of(target._replace(rollout=StagedRollout(status=status)))[0] == phase


def test_finished_waves_do_not_wait_for_several_pods_of_an_offline_node():
    assert state_of(stable(apps_v1.Deployment, (SOAKED, OFFLINE), desired=3))[0] == "Complete"


@pytest.mark.parametrize(
    ("nodes", "phase"), [((OFFLINE,), "Progressing"), ((PINNED_OFFLINE,), "Progressing"), ((), "Complete")]
)
def test_first_revision_of_a_daemon_set_waits_for_its_only_node(nodes, phase):
    assert state_of(stable(apps_v1.DaemonSet, nodes, desired=0))[0] == phase


@pytest.mark.parametrize(
    ("phases", "timeout", "gives_up"),
    [
        (["Blocked"] * 5, 0, True),
        (["Paused"] * 5, 0, True),
        (["Blocked"] * 5, math.inf, False),
        (["Blocked", "Progressing"] * 5, 0, False),
    ],
)
def test_status_without_a_timeout_does_not_wait_for_the_owner(monkeypatch, phases, timeout, gives_up):
    sleeps = []

    def read(_session, _name):
        status = StagedRolloutStatus(phase=[*phases, "Complete"][len(sleeps)], nodes=(SOAKED,))
        return stable(apps_v1.Deployment, (SOAKED,), desired=1)._replace(rollout=StagedRollout(status=status))

    with pytest.raises(UsageError, match="--timeout") if gives_up else nullcontext():
        assert watch(monkeypatch, read, sleeps=sleeps, timeout=timeout) == 0


@pytest.mark.parametrize(
    ("error", "minutes", "timeout", "gives_up"),
    [
        (Unreachable, 5, 0, False),
        (ServiceUnavailable, 5, 0, False),
        (Unreachable, 60, 0, True),
        (Unreachable, 60, math.inf, False),
        (Forbidden, 1, 0, True),
    ],
)
def test_status_waits_while_an_upgrade_restarts_the_server(monkeypatch, error, minutes, timeout, gives_up):
    sleeps = []

    def read(_session, _name):
        if 0 < len(sleeps) <= minutes:
            raise error("injected")
        status = StagedRolloutStatus(phase="Complete" if sleeps else "Progressing", nodes=(SOAKED,))
        return stable(apps_v1.Deployment, (SOAKED,), desired=1)._replace(rollout=StagedRollout(status=status))

    with pytest.raises(error) if gives_up else nullcontext():
        assert watch(monkeypatch, read, sleeps=sleeps, timeout=timeout) == 0
