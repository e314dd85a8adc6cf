"""Finds the helm binary for tests."""

import os
import shutil
from pathlib import Path

import pytest

from tools import downloads

# helm evaluates the versions of an object concurrently. If the result for an older version arrives after
# "ready", --wait fails immediately. One thread avoids that race.
ONE_THREAD = {"GOMAXPROCS": "1"}


@pytest.fixture(scope="session")
def helm():
    path = find_helm()
    assert shutil.which(path), "helm is missing. To download it, run: .venv/bin/python -m tools.downloads"
    return path


def find_helm():
    """Return $HELM if it is set, or else helm on PATH, or else the helm that Make has downloaded."""
    return Path(os.environ.get("HELM") or shutil.which("helm") or downloads.HELM)
