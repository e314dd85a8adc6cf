"""Tests `edgekube node try-boot` with real boots of an emulated board.

Run it with `make system-test SUITE=platforms/emulated_board ALLOW=all`. Each test starts from the state that
the previous one left.
"""

import json

import pytest

from edgekube.lab import demo
from hw_tests.board import BOOT_ID, eventually

pytestmark = pytest.mark.timeout(3600)


def stage(board, script, flags=""):
    """Stage the boot files that `script` creates for a trial boot."""
    completed = board.attempt(
        f"cd $(mktemp -d); {script}; edgekube node try-boot . --settle 1s {flags}", root=True
    )
    # Ignore the exit status, because a reboot may close the connection.
    assert "tryboot.txt" in completed.stdout, completed.stderr


def add_kernel_parameter(parameter):
    """Return a script that writes a cmdline.txt with one more kernel parameter."""
    return f"sed 's/$/ {parameter}/' /boot/firmware/cmdline.txt > cmdline.txt"


def await_boots(emulator, count):
    eventually(lambda: len(emulator.boots) >= count, f"boot {count} has begun", seconds=1800)


def wait_for_trial_result(board):
    script = "cd /boot/firmware; while [ -e tryboot.txt ]; do sleep 8; done; cat edgekube/trial.json"
    return json.loads(
        eventually(
            lambda: board.attempt(script).stdout, "the trial has ended", seconds=board.timeout, pause=5
        )
    )


def slots(emulator, first):
    return [each.kernel.parent.name for each in emulator.boots[first:]]


def test_boot_file_update_succeeds_despite_a_power_cut_a_stopped_server_and_a_wrong_clock(
    board, emulator, laptop
):
    laptop.kubectl("run", "sleeper", f"--image={demo.IMAGE}", "--", "sleep", "86399")
    laptop.kubectl("wait", "--for=condition=Ready", "pod/sleeper", f"--timeout={board.timeout}s")
    first = len(emulator.boots)
    stage(board, add_kernel_parameter("new=1"))
    laptop.stop_server()
    emulator.cut_power()
    try:
        await_boots(emulator, first + 2)
        assert wait_for_trial_result(board)["state"] == "good"
        board.run("grep new=1 /proc/cmdline; until pgrep -xf 'sleep 86399'; do sleep 8; done")
        print(f"without its server the board's clock is off by {board.clock_error():.0f} s")
        assert board.clock_error() < -30
    finally:
        laptop.start_server()
    booted = f"--for=jsonpath={{.status.nodeInfo.bootID}}={board.read(BOOT_ID)}"
    laptop.kubectl("wait", booted, "node/pi-01", f"--timeout={board.timeout}s")
    laptop.await_ready("pi-01", board.timeout)
    eventually(lambda: abs(board.clock_error()) < 30, "the clock is right", seconds=board.timeout, pause=3)
    assert board.run("systemctl show -p NRestarts edgekube-agent") == "NRestarts=0"
    assert slots(emulator, first) == ["loaded", "slot-a"]
    laptop.kubectl("delete", "pod/sleeper", "--now")


def test_boot_file_update_is_rolled_back_if_agent_does_not_start(board, emulator):
    first = len(emulator.boots)
    stage(board, add_kernel_parameter("systemd.mask=edgekube-agent.service"), "--timeout 5s --reboot")
    await_boots(emulator, first + 2)
    trial = wait_for_trial_result(board)
    assert trial["state"] == "bad" and "edgekube status" in trial["reason"]
    assert slots(emulator, first) == ["slot-b", "slot-a"]


def test_broken_initramfs_is_rolled_back_after_two_attempts_despite_power_cut(board, emulator):
    first = len(emulator.boots)
    stage(board, "echo broken > initramfs8", "--reboot")
    await_boots(emulator, first + 1)
    emulator.cut_power()
    await_boots(emulator, first + 4)
    assert wait_for_trial_result(board)["reason"] == "the updated system did not come up in 2 boot attempts"
    assert "Kernel panic" in emulator.console(first + 2)
    assert slots(emulator, first) == ["slot-b", "slot-a", "slot-b", "slot-a"]


def test_boot_file_update_is_rolled_back_if_the_board_never_finishes_booting(board, emulator):
    first = len(emulator.boots)
    stage(board, add_kernel_parameter("systemd.unit=local-fs.target"), "--timeout 2s --reboot")
    await_boots(emulator, first + 2)
    assert slots(emulator, first) == ["slot-b", "slot-a"]
    assert "Restarting system" in emulator.console(first)
