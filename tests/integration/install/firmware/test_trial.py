"""Tests the health check after a trial boot with real commands."""

import pytest

from edgekube.install.firmware import trial_gate


@pytest.mark.parametrize(
    ("check", "restarts", "problem"),
    [
        (["sh", "-c", "echo no camera; false"], ["true"], "failed: no camera"),
        (["/missing"], ["true"], "cannot run /missing"),
        (["true"], ["date", "+%N"], "did not stay up"),
    ],
)
def test_health_check_after_a_trial_boot_reports_why_it_failed(check, restarts, problem):
    found = trial_gate.await_health([check], timeout_seconds=0.1, settle_seconds=0.01, restarts=restarts)
    assert problem in found


def test_health_check_after_a_trial_boot_passes_when_all_check_commands_succeed():
    assert not trial_gate.await_health([["true"]], timeout_seconds=600, settle_seconds=0, restarts=["true"])
