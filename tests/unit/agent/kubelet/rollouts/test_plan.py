"""Tests when a node starts, commits and undoes a trial, and which of the two pods may run."""

import pytest

from edgekube.agent.kubelet.rollouts.plan import (
    Connection,
    ObservedSwitch,
    PodActivity,
    SwitchRecord,
    Trial,
    effective_phase,
    plan,
    plan_holds,
)
from tests.support.tables import cases

RUNNING = PodActivity(is_wanted=True, is_running=True)
STOPPED = PodActivity(is_wanted=True)
TERMINATING = PodActivity(is_running=True)


@cases(
    "phase, facts, expected",
    {
        "prepared": ("Waiting", {}, "Trial"),
        "not prepared": ("Waiting", {"is_prepared": False}, "Waiting"),
        "rejected": ("Waiting", {"termination": "No memory."}, "RolledBack"),
        "has stayed ready": ("Trial", {"trial": Trial(ready_seconds=10)}, "Committed"),
        "briefly ready": ("Trial", {"trial": Trial(seconds=99, ready_seconds=9)}, "Trial"),
        "within the limits": ("Trial", {"trial": Trial(seconds=89, restarts=2)}, "Trial"),
        "timeout": ("Trial", {"trial": Trial(seconds=90)}, "RolledBack"),
        "crashes": ("Trial", {"trial": Trial(restarts=3)}, "RolledBack"),
        "reboot": ("Trial", {"boot_id": "2", "trial": Trial(ready_seconds=10)}, "Trial"),
        "reboot before the first start": ("Trial", {"boot_id": "2", "has_started": False}, "Waiting"),
        "commit is final": ("Committed", {}, "Committed"),
        "rollback is final": ("RolledBack", {}, "RolledBack"),
    },
)
def test_next_phase(phase, facts, expected):
    observed = ObservedSwitch(
        **{"boot_id": "1", "ready_timeout_seconds": 90, "min_ready_seconds": 10} | facts
    )
    assert plan(SwitchRecord(id="u", phase=phase, boot_id="1"), observed).phase == expected


@pytest.mark.parametrize(
    ("phase", "unsaved"), [("Trial", "Waiting"), ("Committed", "Trial"), ("RolledBack", "RolledBack")]
)
def test_step_forward_counts_only_when_it_is_on_the_disk(phase, unsaved):
    record = SwitchRecord(id="u", phase=phase)
    assert effective_phase(record, record) == phase
    for saved in (None, SwitchRecord(id="u"), SwitchRecord(id="earlier", phase=phase)):
        assert effective_phase(record, saved) == unsaved


@pytest.mark.parametrize(
    ("phase", "old", "new", "overlaps", "may_run"),
    [
        ("Waiting", RUNNING, STOPPED, False, ["old"]),
        ("Waiting", TERMINATING, STOPPED, False, []),
        ("Waiting", PodActivity(), STOPPED, False, ["new"]),
        ("Trial", RUNNING, STOPPED, False, []),
        ("Trial", STOPPED, STOPPED, False, ["new"]),
        ("Trial", RUNNING, STOPPED, True, ["old", "new"]),
        ("Trial", STOPPED, TERMINATING, False, []),
        ("Committed", RUNNING, RUNNING, True, ["new"]),
        ("Committed", STOPPED, PodActivity(), False, ["old"]),
        ("RolledBack", STOPPED, RUNNING, False, []),
        ("RolledBack", STOPPED, STOPPED, False, ["old"]),
        ("RolledBack", RUNNING, RUNNING, True, ["old"]),
    ],
)
def test_one_pod_starts_only_after_the_other_has_stopped(phase, old, new, overlaps, may_run):
    holds = plan_holds(phase, old=old, new=new, overlaps=overlaps)
    assert [name for name, is_held in holds._asdict().items() if not is_held] == may_run


@cases(
    "connection, expected",
    {
        "recent response": (Connection(response_age=1, up_seconds=1), "Trial"),
        "old response": (Connection(response_age=50, up_seconds=50), "Waiting"),
        "last request failed": (Connection(response_age=1), "Waiting"),
    },
)
def test_trial_begins_only_after_a_recent_response_of_the_server(connection, expected):
    observed = ObservedSwitch(
        boot_id="1", ready_timeout_seconds=90, min_ready_seconds=10, connection=connection
    )
    assert plan(SwitchRecord(id="u"), observed).phase == expected
