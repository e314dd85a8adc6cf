"""Runs many seeds of the simulation. SEED sets the first seed, and SEEDS their number."""

import os
import subprocess
import sys

import pytest

from tests.support.paths import REPO_ROOT

FIRST_SEED = "1764259598"
"""The default is fixed, so that a commit always has the same result. The nightly workflow uses new seeds."""


@pytest.mark.timeout(0)
def test_seeds_keep_the_promises():
    first = os.environ.get("SEED") or FIRST_SEED
    count = os.environ.get("SEEDS") or "2000"
    command = [sys.executable, "-m", "tests.support.simulation", "search", first, count]
    subprocess.run([*command, "--shrink", f"--jobs={os.cpu_count()}"], cwd=REPO_ROOT, check=True)
