"""Check the board's model, kernel features, sensors and clock without changing anything."""

import json
import subprocess
import time

import pytest

from .board import BOOT_ID
from .sensors import sample, summary

WATCHDOG = "/sys/class/watchdog/watchdog0"


def test_board_architecture_is_supported(board, note):
    """Model."""
    note(board.read("/proc/device-tree/model") or board.read("/sys/class/dmi/id/product_name") or "unknown")
    machine, cores, page, kib = board.run(
        "uname -m; nproc; getconf PAGESIZE; grep -m1 -o '[0-9]*' /proc/meminfo"
    ).split()
    note(f"{machine}, {cores} cores, {int(kib) >> 10} MiB, pages of {int(page) >> 10} KiB")
    note(board.run('. /etc/os-release; echo "$PRETTY_NAME, Linux $(uname -r)"'))
    assert machine != "armv6l", "edgekube needs ARMv7 or later"


def test_required_cgroup_controllers_are_enabled(board, note):
    """Cgroup controllers."""
    unified = board.read("/sys/fs/cgroup/cgroup.controllers")
    controllers = (unified or board.run("ls /sys/fs/cgroup")).split()
    note(f"version {2 if unified else 1}: {' '.join(controllers)}")
    assert {"cpu", "memory", "pids"} <= set(controllers), (
        "resource limits cannot be enforced. Run `sudo edgekube node prepare` and reboot"
    )


def test_local_status_finds_no_fatal_problems(board, note):
    """`edgekube status --local`."""
    if board.attempt("command -v edgekube").returncode:
        pytest.skip("edgekube is not installed")
    done = board.attempt("edgekube status --local -o json", root=True)
    assert done.stdout, done.stderr
    note("; ".join(each["summary"] for each in json.loads(done.stdout)["problems"]) or "no problems")
    assert "MemoryCgroupMissing" not in done.stdout
    assert done.returncode == 0, "run `sudo edgekube status --local` on the board to see the fixes"


def test_node_on_the_board_under_test_is_ready(board, node, note):
    """Node."""
    status = node.status()
    note("{kubeletVersion}, {containerRuntimeVersion}".format(**status["nodeInfo"]))
    note(", ".join(each["type"] for each in status["conditions"] if each["status"] == "True"))
    assert node.is_ready(board.read(BOOT_ID)), "the node is not Ready"


def test_idle_board_has_no_undervoltage_or_throttling(board, note):
    """Temperature and voltage now."""
    readings = sample(board)
    note(summary(readings) or pytest.skip("the board has no sensors"))
    assert not readings.faults, ", ".join(readings.faults)


def test_board_clock_is_accurate_to_one_minute(board, note):
    """Clock."""
    if board.is_local:
        pytest.skip("the tests run on the board itself, so there is no clock to compare with")
    error = board.clock_error()
    note(f"{error:+.1f} s against this computer; RTC: {board.read('/sys/class/rtc/rtc0/name') or 'none'}")
    assert abs(error) < 60, "the board's clock is off by more than a minute"


def test_hardware_watchdog_is_active(board, note):
    """Watchdog is armed."""
    state = board.read(f"{WATCHDOG}/state") or pytest.skip("the kernel shows no watchdog")
    note(f"{board.read(f'{WATCHDOG}/identity')}, {state}, {board.read(f'{WATCHDOG}/timeout')} s")
    assert state == "active", "the watchdog is not armed. Run: sudo edgekube node prepare"


def test_board_transfers_data_over_ssh_in_both_directions(board, note):
    """Network throughput through ssh."""
    if board.is_local:
        pytest.skip("the tests run on the board itself")
    data = bytes(16 << 20)
    for direction, script, sent in [("from", f"head -c {len(data)} /dev/zero", b""), ("to", "wc -c", data)]:
        start = time.monotonic()
        answer = subprocess.check_output(board.command(script), input=sent, timeout=board.timeout)
        note(f"{len(data) * 8e-6 / (time.monotonic() - start):.0f} Mbit/s {direction} the board")
        assert (int(answer) if sent else len(answer)) == len(data)
