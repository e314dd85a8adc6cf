"""Runs Kubernetes' own end-to-end tests against a lab. runner.py describes the options and the results.

The environment variable KUBERNETES_TESTS names the unpacked test archive of a Kubernetes release.
FOCUS is a regular expression that selects tests, or `all`.
"""

import os
import subprocess
import sys

import pytest

from tests.support.paths import REPO_ROOT


@pytest.mark.timeout(0)
def test_kubernetes_end_to_end_tests_pass():
    command = [sys.executable, "-m", "tests.system.kubernetes.conformance.runner"]
    if directory := os.environ.get("KUBERNETES_TESTS"):
        command += ["--suite", directory]
    if focus := os.environ.get("FOCUS"):
        command += ["--focus", focus]
    assert subprocess.call(command, cwd=REPO_ROOT) == 0
