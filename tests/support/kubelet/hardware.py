"""Starts a simulated node on the file tree of a Raspberry Pi."""

from pathlib import Path

import pytest

from edgekube.agent.kubelet.devices.board_devices import BoardDevices
from edgekube.agent.kubelet.kubelet import KubeletHooks
from edgekube.agent.kubelet.status.hardware import HardwareMonitor
from edgekube.host.board.system_files import SystemFiles
from tests.support.boards import file_trees

THROTTLED_FILE = "sys/devices/platform/soc/soc:firmware/get_throttled"


@pytest.fixture
def pi(tmp_path):
    file_trees.write(
        file_trees.pi4(tmp_path / "pi"), {THROTTLED_FILE: "0", "proc/uptime": "1000.5 3", "data/x": ""}
    )
    return tmp_path / "pi"


def start(harness, pi):
    board_devices = BoardDevices(SystemFiles(pi))
    harness.hooks = KubeletHooks(prepare_claimed=board_devices.prepare)
    harness.start()
    return HardwareMonitor(
        SystemFiles(pi),
        Path("/data"),
        board_devices=board_devices,
        devices=harness.kubelet.devices,
        report=harness.kubelet.set_hardware,
    )
