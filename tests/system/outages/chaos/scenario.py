"""Starts the fault injection program of this folder from a test."""

import os
import subprocess
import sys

from tests.support.paths import REPO_ROOT


def run_scenario(*arguments: str) -> int:
    """Run the program in a child process.

    The environment variable SEED repeats an earlier run. FAULTS is a comma-separated list of words, and
    selects the faults whose names contain one of them.

    Args:
        arguments: More options for `python -m tests.system.outages.chaos`.

    Returns:
        The exit status, which is 0 if the cluster recovered from every fault and violated no invariant.
    """
    command = [sys.executable, "-m", "tests.system.outages.chaos", *arguments]
    if seed := os.environ.get("SEED"):
        command += ["--seed", seed]
    if faults := os.environ.get("FAULTS"):
        command += ["--only", *faults.split(",")]
    return subprocess.call(command, cwd=REPO_ROOT)
