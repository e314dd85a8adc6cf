"""Tests how long `edgekube rollout status` waits."""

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
from edgekube.cli.rollout.workloads import Target
from edgekube.client.errors import Unreachable


def target_in(phase):
    """Return a Deployment with one ready pod, whose staged rollout is in this phase."""
    spec = {"replicas": 1, "selector": {}, "template": {"spec": {"containers": []}}}
    workload = msgspec.convert({"spec": spec, "status": {"readyReplicas": 1}}, apps_v1.Deployment)
    status = StagedRolloutStatus(phase=phase, nodes=(NodeProgress(name="pi", state="Updated"),))
    return Target(Name("deployment", "shop", "web"), workload, StagedRollout(status=status))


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
        return target_in([*phases, "Complete"][len(sleeps)])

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
        return target_in("Complete" if sleeps else "Progressing")

    with pytest.raises(error) if gives_up else nullcontext():
        assert watch(monkeypatch, read, sleeps=sleeps, timeout=timeout) == 0
