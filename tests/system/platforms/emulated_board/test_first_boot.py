"""Tests that an emulated board boots from a prepared card and joins the cluster.

The tests in hw_tests/ then run on it, as they would on a real board.
"""

import os
import subprocess
import sys

import pytest

from edgekube.lab import demo
from tests.support.paths import REPO_ROOT

pytestmark = pytest.mark.timeout(3600)


def test_first_boot_configures_board_and_removes_join_token_from_sd_card(board, emulator):
    assert ["systemd.run" in each.cmdline for each in emulator.boots] == [True, False]
    board.run("""set -x
        test $(hostname) = pi-01
        grep zram /proc/swaps
        grep -x 1 /proc/sys/kernel/panic_on_oops
        grep -x active /sys/class/watchdog/watchdog0/state
        test ! -e /boot/firmware/edgekube/token
    """)


def test_hardware_test_suite_passes_on_emulated_board(board, emulator, laptop):
    options = {
        "board": board.destination,
        "ssh-config": laptop.lan.ssh_config,
        "kubeconfig": laptop.kubeconfig,
        "image": demo.IMAGE,
        "allow": os.environ.get("ALLOW") or "write,pods,reboot",
        "power-off": f"rm {emulator.plug}",
        "power-on": f"touch {emulator.plug}",
        "sample-seconds": 10,
        "idle-pods": 1,
        "timeout-seconds": board.timeout,
        "report": REPO_ROOT / "build/boards/report.md",
    }
    command = [sys.executable, "-m", "pytest", "hw_tests", "--verbose", "--disable-plugin-autoload"]
    args = [f"--{name}={value}" for name, value in options.items()]
    assert subprocess.call(laptop.lan.command([*command, *args]), cwd=REPO_ROOT) == 0
    assert "| ok | after power on" in options["report"].read_text()
