"""Test containers that try to hide files or processes from the agent, or /proc from the runtime."""

import pytest

from edgekube.host.runtime.cgroups import Cgroups
from tests.support.runtime.podman_node import node

pytestmark = pytest.mark.attack("pod", "hides its files, its processes or /proc from the node")

__all__ = ["node"]


def test_container_process_list_includes_nested_cgroups(tmp_path):
    """Otherwise, a Podman call would wait for these processes and block one of the few client threads."""
    (tmp_path / "cgroup.controllers").touch()
    (tmp_path / "c/a/b").mkdir(parents=True)
    (tmp_path / "c/cgroup.procs").touch()
    (tmp_path / "c/a/b/cgroup.procs").write_text("7\n")
    assert Cgroups(tmp_path).processes("/c") == (7,)
