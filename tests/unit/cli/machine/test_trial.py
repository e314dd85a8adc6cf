"""Tests which changes of settings are made on trial."""

from unittest.mock import Mock

import pytest

from edgekube.cli.machine import install, trial
from edgekube.cli.machine.trial import is_reversible
from edgekube.install.settings import Settings
from edgekube.install.steps import ProvisionError


def test_change_that_moves_the_data_of_a_server_is_never_rolled_back():
    assert is_reversible(Settings("both"), Settings("both", {"max-pods": 20}))
    assert is_reversible(Settings("agent"), Settings("agent", {"server": "https://hq:6443"}))
    assert not is_reversible(Settings("both"), Settings("both", {"cluster-init": True}))
    assert not is_reversible(Settings("agent"), Settings("both"))


def test_healthy_node_changes_settings_on_trial_and_a_broken_one_directly(monkeypatch):
    monkeypatch.setattr(trial.installation, "is_installed", lambda: True)
    monkeypatch.setattr(trial, "package_version", lambda: "1")
    monkeypatch.setattr(trial.settings, "load", lambda: Settings("agent"))
    monkeypatch.setattr(trial.upgrade_status, "is_in_progress", lambda: False)
    monkeypatch.setattr(trial, "_passes_gate", gate := Mock(return_value=True))
    monkeypatch.setattr(trial, "run", run := Mock(side_effect=[0, 1]))
    changed = Settings("agent", {"max-pods": 20})
    assert trial.try_settings(changed, seconds=1)
    assert not run.call_args.kwargs["is_offline"]
    with pytest.raises(ProvisionError, match="were not kept"):
        trial.try_settings(changed, seconds=1)
    gate.return_value = False
    assert not trial.try_settings(changed, seconds=1)


def test_settings_that_fail_their_trial_are_not_applied_directly(monkeypatch, tmp_path):
    for name in ("_check_machine", "plan_install", "apply_steps"):
        monkeypatch.setattr(install, name, Mock())
    monkeypatch.setattr(install.installation, "ROOT", tmp_path)
    monkeypatch.setattr(install.installation, "observe", Mock())
    monkeypatch.setattr(install.preflight, "failures_of", Mock(return_value=[]))
    monkeypatch.setattr(trial, "try_settings", Mock(side_effect=ProvisionError("not kept")))
    options = Mock(root=None, dry_run=False, no_start=False, wait=0)
    with pytest.raises(ProvisionError, match="not kept"):
        install.apply_settings(Settings("agent", {"insecure-join": True}), {"max-pods": 20}, options)
    assert not install.apply_steps.mock_calls
