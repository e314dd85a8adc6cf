"""Starts a simulated node on the file tree of a Raspberry Pi."""

from pathlib import Path

import pytest

from edgekube.agent.kubelet.devices.board_devices import BoardDevices
from edgekube.agent.kubelet.devices.manager import DeviceManager
from edgekube.agent.kubelet.kubelet import KubeletHooks
from edgekube.agent.kubelet.status.hardware import HardwareMonitor
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.board.peripherals import find_peripherals
from edgekube.host.board.system_files import SystemFiles
from tests.support.boards import file_trees

THROTTLED_FILE = "sys/devices/platform/soc/soc:firmware/get_throttled"


@pytest.fixture
def pi(tmp_path):
    file_trees.write(
        file_trees.pi4(tmp_path / "pi"), {THROTTLED_FILE: "0", "proc/uptime": "1000.5 3", "data/x": ""}
    )
    return tmp_path / "pi"


def board_devices_of(pi):
    """Return the BoardDevices of a file tree, after one scan."""
    board_devices = BoardDevices(SystemFiles(pi), pi / "run/firmware")
    manager = DeviceManager(
        KubeletConfig(node_name="pi", node_ip="192.0.2.1", data_dir=pi / "data"), lambda: None
    )
    board_devices.offer(find_peripherals(SystemFiles(pi)), manager)
    return board_devices


def start(harness, pi):
    board_devices = BoardDevices(SystemFiles(pi), pi / "run/firmware")
    harness.hooks = KubeletHooks(prepare_claimed=board_devices.prepare)
    harness.start()
    return HardwareMonitor(
        SystemFiles(pi),
        Path("/data"),
        board_devices=board_devices,
        devices=harness.kubelet.devices,
        report=harness.kubelet.set_hardware,
    )
