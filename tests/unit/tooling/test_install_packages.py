"""Tests of tools/install-packages on a system without apt. `make system-test SUITE=quick_start` tests it with apt."""

import subprocess

from tests.support.paths import REPO_ROOT

SCRIPT = REPO_ROOT / "tools/install-packages"


def check(folder, *packages):
    env = {"PATH": str(folder)}
    return subprocess.run([SCRIPT, *packages], env=env, capture_output=True, text=True, check=False)


def test_missing_programs_are_named(tmp_path):
    result = check(tmp_path, "busybox-static", "slirp4netns", "ca-certificates")
    assert result.returncode == 1
    assert result.stderr.startswith("error: these programs are missing: busybox slirp4netns\n")


def test_programs_that_are_present_are_accepted(tmp_path):
    (tmp_path / "busybox").touch(mode=0o755)
    result = check(tmp_path, "busybox-static")
    assert (result.returncode, result.stderr) == (0, "")
