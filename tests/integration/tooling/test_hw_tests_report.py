"""Tests that hw_tests/ leaves a report that can be shared, however its run ends."""

import shutil
import subprocess
import sys

import pytest

from tests.support.paths import REPO_ROOT

TESTS = '''
import os, signal, subprocess

def test_first(board, note):
    """First."""
    note(board.run("echo measured at 192.168.1.21"))

def test_second(board, options):
    """Second."""
    subprocess.run(options.power_off.replace("{host}", board.host), shell=True, check=True)

def test_third(board):
    """Third."""
    os.kill(os.getpid(), signal.%s)
'''


@pytest.mark.parametrize(
    ("signal", "state", "has_bundle"),
    [
        ("SIGCONT", "The run finished.", True),
        ("SIGHUP", "The last test that started was: Third.", True),
        ("SIGKILL", "The last test that started was: Third.", False),
    ],
)
def test_report_has_the_results_until_the_run_ended(tmp_path, signal, state, has_bundle):
    shutil.copytree(REPO_ROOT / "hw_tests", tmp_path / "hw_tests", ignore=shutil.ignore_patterns("test_*"))
    (tmp_path / "hw_tests/test_system.py").write_text(TESTS % signal)
    programs = {
        "edgekube": 'echo "output of $*"',
        "id": "echo 0",
        "ssh": 'for last; do :; done; exec sh -c "$last"',
    }
    for name, script in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    board = "local" if signal == "SIGKILL" else "alice@shed"
    flags = [
        f"--board={board}",
        "--report=report.md",
        "--power-off=false {host} zq8Canary",
        "--power-on=true",
        "--showlocals",
        "--tb=long",
    ]
    command = [sys.executable, "-m", "pytest", "hw_tests", "--disable-plugin-autoload", *flags]
    environment = {"PATH": f"{tmp_path}:/usr/bin:/bin", "TMPDIR": str(tmp_path)}
    # Under nohup, the child would inherit that SIGHUP is ignored.
    subprocess.run(["env", "--default-signal", *command], cwd=tmp_path, env=environment, check=False)
    text = (tmp_path / "report.md").read_text()
    for part in (
        state,
        "| First | ok | measured at (address) |",
        "| Second | **FAILED** |",
        "in test_second",
    ):
        assert part in text
    assert ("output of status --local --support-bundle=-" in text) == has_bundle
    assert not [each for each in ("zq8Canary", "alice", "192.168") if each in text]
