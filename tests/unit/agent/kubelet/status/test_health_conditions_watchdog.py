"""Test that a watchdog that is inactive, because it rejected its timeout, sets a node condition."""

from pathlib import Path

import pytest

from edgekube.agent.kubelet.status.health_conditions import CHECKS
from edgekube.host.board.health import HealthSensors
from edgekube.host.board.system_files import SystemFiles
from tests.support.boards import file_trees
from tests.support.boards.cards import write_files


@pytest.mark.parametrize("state", ["inactive", "active"])
def test_node_condition_for_an_inactive_hardware_watchdog_follows_the_state_in_sysfs(tmp_path, state):
    root = write_files(file_trees.pi_without_memory(tmp_path), {"sys/class/watchdog/watchdog0/state": state})
    sample = HealthSensors(SystemFiles(root), Path("/")).read()
    assert bool(CHECKS["WatchdogInactive"].find(sample)) == (state == "inactive")
