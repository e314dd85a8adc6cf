"""Tests which processes are killed when memory is low, with a simulated /proc."""

import os

import pytest

from edgekube.lib.process.expendable import kill_expendable


@pytest.fixture
def killed(tmp_path, monkeypatch):
    """Simulate the server 1 with the programs 20 and 30. The process IDs have wrapped, so 20 is newer."""
    for name, parent, started_at in (("self", 0, 0), ("1", 0, 0), ("20", 1, 100), ("30", 1, 99)):
        folder = tmp_path / name
        (folder / "ns").mkdir(parents=True)
        (folder / "ns/pid").symlink_to(tmp_path)
        (folder / "root").symlink_to(tmp_path)
        (folder / "cgroup").write_text("0::/server\n")
        (folder / "oom_score_adj").write_text("1000\n" if parent else "-900\n")
        (folder / "environ").write_text("PATH=/bin\0EDGEKUBE_EXPENDABLE=1\0")
        (folder / "stat").write_text(f"{name} (a) b) S {parent} {'0 ' * 17}{started_at} 0")
    (tmp_path / "40").mkdir()  # This process has just exited.
    pids = []
    monkeypatch.setattr(os, "kill", lambda pid, _signal: pids.append(pid))
    return pids


@pytest.mark.parametrize(("limit", "expected"), [(1, [20]), (None, [20, 30])])
def test_newest_program_is_killed_first(tmp_path, killed, limit, expected):
    assert kill_expendable(tmp_path, limit=limit) == len(expected)
    assert killed == expected


@pytest.mark.parametrize("difference", ["20/environ", "20/oom_score_adj", "20/cgroup", "20/ns/pid", "1/root"])
def test_processes_of_pods_and_sessions_are_spared(tmp_path, killed, difference):
    (tmp_path / difference).unlink()
    (tmp_path / difference).write_text("other")
    kill_expendable(tmp_path, limit=None)
    assert 20 not in killed


def test_programs_that_another_user_has_started_are_spared(tmp_path, killed, monkeypatch):
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    kill_expendable(tmp_path, limit=None)
    assert not killed
