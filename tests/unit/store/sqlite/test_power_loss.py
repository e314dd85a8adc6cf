"""Tests which writes survive a simulated power cut, using ext4 on a loop device."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import REPO_ROOT

SCRIPT = REPO_ROOT / "tests/support/store/power_cut.py"

pytestmark = [
    pytest.mark.root,
    pytest.mark.skipif(
        not (shutil.which("mkfs.ext4") and Path("/dev/loop-control").exists()),
        reason="needs ext4 on a loop device",
    ),
]


def test_sqlite_store_loses_no_durable_write_and_reuses_no_revision_after_a_power_cut(tmp_path):
    command = [
        "unshare",
        "--mount",
        "--propagation",
        "private",
        sys.executable,
        SCRIPT,
        tmp_path,
        "1",
        "150",
        "40",
    ]
    process = subprocess.run(command, check=True, capture_output=True, timeout=50)
    seen = set()
    for result in json.loads(process.stdout):
        writes = [*result["acknowledged"], *result["late"]]
        revisions = {revision for _, revision, _ in writes}
        assert len(revisions) == len(writes)
        assert min(revisions) > max(seen, default=0)
        seen |= revisions
        assert result["revision"] > max(seen)
        durable = [(key, step) for key, _, step in result["acknowledged"] if key.startswith("/durable/")]
        for key, step in durable:
            assert result["records"][key] >= step
        assert not any(key.startswith("/volatile/") for key in result["records"])
