"""Tests what the commands that control a rollout print."""

from argparse import Namespace
from unittest.mock import Mock

import pytest

from edgekube.api.kinds.edgekube_rollouts_v1 import StagedRollout, StagedRolloutStatus
from edgekube.cli.names import Name
from edgekube.cli.rollout import control
from edgekube.cli.rollout.workloads import Target
from tests.support.rollout_states import owner, stored


@pytest.mark.parametrize(("reason", "is_named"), [("AwaitsRepair", True), ("Unschedulable", False)])
def test_promote_names_a_node_that_it_does_not_release(monkeypatch, capsys, reason, is_named):
    status = StagedRolloutStatus(**stored("barn", "Deferred", reason=reason, message="It waits."))
    target = Target(Name("deployment", "default", "app"), owner(), StagedRollout(status=status))
    monkeypatch.setattr(control, "find", lambda _session, _words: target)
    control.run_promote(Mock(), Namespace(workload=["app"]))
    assert ("Node barn is an exception. It waits." in capsys.readouterr().out) == is_named
