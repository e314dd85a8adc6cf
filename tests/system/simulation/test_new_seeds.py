"""Searches new seeds of the simulation. SEED sets the first seed, and SEEDS their number."""

import os
import random
import subprocess
import sys

import pytest

from tests.support.paths import REPO_ROOT


@pytest.mark.timeout(0)
def test_new_seeds_keep_the_promises():
    first = os.environ.get("SEED") or str(random.SystemRandom().randrange(10**9, 2 * 10**9))
    count = os.environ.get("SEEDS") or "2000"
    command = [sys.executable, "-m", "tests.support.simulation", "search", first, count]
    subprocess.run([*command, "--shrink", f"--jobs={os.cpu_count()}"], cwd=REPO_ROOT, check=True)
