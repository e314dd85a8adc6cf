"""Tests tools/install-packages on a system without apt.

`make system-test SUITE=installation/quick_start` tests it with apt.
"""

import subprocess

from tests.support.paths import REPO_ROOT

SCRIPT = REPO_ROOT / "tools/install-packages"


def check(folder, *packages):
    env = {"PATH": str(folder)}
    return subprocess.run([SCRIPT, *packages], env=env, capture_output=True, text=True, check=False)


def test_package_installation_without_apt_lists_the_missing_programs(tmp_path):
    result = check(tmp_path, "busybox-static", "slirp4netns", "ca-certificates")
    assert result.returncode == 1
    assert result.stderr.startswith("error: these programs are missing: busybox slirp4netns\n")


def test_package_installation_without_apt_succeeds_if_the_required_programs_exist(tmp_path):
    (tmp_path / "busybox").touch(mode=0o755)
    result = check(tmp_path, "busybox-static")
    assert (result.returncode, result.stderr) == (0, "")
