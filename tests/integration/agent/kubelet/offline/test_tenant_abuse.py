"""Tests that the processes of a pod cannot provoke a reboot of a shared node."""

import signal
import subprocess

import pytest

from edgekube.agent.kubelet.offline.fence_guard import kill_pod
from tests.support.simulated_cluster_fixtures import api_config, cluster

__all__ = ["api_config", "cluster"]

pytestmark = pytest.mark.attack("user", "fills the disks of shared nodes or reboots them")


@pytest.mark.parametrize(("state", "reboots"), [("R", False), ("Z", False), ("D", True)])
def test_pod_fencing_reboots_the_node_only_if_a_pod_process_is_in_uninterruptible_sleep(
    tmp_path, state, reboots
):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        (folder := tmp_path / str(process.pid)).mkdir()
        (folder / "cgroup").write_text("0::/kubepods/podu/libpod-1\n")
        (folder / "stat").write_text(f"{process.pid} (a) D) {state} 1")
        assert kill_pod("u", tmp_path) is reboots
    assert process.returncode == -signal.SIGKILL
