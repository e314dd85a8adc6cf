"""Tests how the state of a rollout is described."""

import math
from contextlib import nullcontext
from types import SimpleNamespace

import msgspec
import pytest

from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRollout, StagedRolloutStatus
from edgekube.api.types import apps_v1
from edgekube.cli.names import Name
from edgekube.cli.parsing import UsageError
from edgekube.cli.rollout import progress, workloads
from edgekube.cli.rollout.progress import state_of
from edgekube.cli.rollout.workloads import Target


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

    def read(_session, name):
        status = StagedRolloutStatus(phase=[*phases, "Complete"][len(sleeps)])
        return Target(name, None, StagedRollout(status=status))

    monkeypatch.setattr(workloads, "find", read)
    monkeypatch.setattr(workloads, "read", read)
    monkeypatch.setattr(
        progress, "time", SimpleNamespace(sleep=sleeps.append, monotonic=lambda: 60 * len(sleeps))
    )
    options = SimpleNamespace(workload="web", watch=True, timeout=timeout, output="json")
    with pytest.raises(UsageError, match="--timeout") if gives_up else nullcontext():
        assert progress.run_status(None, options) == 0
