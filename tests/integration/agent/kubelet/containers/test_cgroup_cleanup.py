"""Tests the removal of real pod cgroups."""

import os
from pathlib import Path

import pytest

from edgekube.agent.kubelet.containers.cgroup_cleanup import remove_cgroup


@pytest.mark.root
def test_real_cgroup_is_removed_with_its_children():
    mount = Path("/sys/fs/cgroup")
    tree = mount / "pids" if (mount / "pids").is_dir() else mount
    name = f"ekn-{os.getpid()}"
    (tree / name / "podx" / "inner").mkdir(parents=True)
    try:
        assert remove_cgroup(mount, f"/{name}/podx")
        assert not (tree / name / "podx").exists()
    finally:
        (tree / name).rmdir()
