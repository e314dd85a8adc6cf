"""`make system-test SUITE=emulated_board ALLOW=all`: `edgekube board try` with real boots. The tests go on from where the one before left the board."""

import json

import pytest

from edgekube.lab import demo
from hw_tests.board import BOOT_ID, eventually

pytestmark = pytest.mark.timeout(3600)


def stage(board, script, flags=""):
    """Try the files that `script` makes."""
    done = board.attempt(f"cd $(mktemp -d); {script}; edgekube board try . --settle 1s {flags}", root=True)
    assert "tryboot.txt" in done.stdout, done.stderr  # A reboot may cut the connection.


def with_word(word):
    return f"sed 's/$/ {word}/' /boot/firmware/cmdline.txt > cmdline.txt"


def await_boots(emulator, count):
    eventually(lambda: len(emulator.boots) >= count, f"boot {count} has begun", seconds=1800)


def result(board):
    script = "cd /boot/firmware; while [ -e tryboot.txt ]; do sleep 8; done; cat edgekube/trial.json"
    return json.loads(
        eventually(
            lambda: board.attempt(script).stdout, "the trial has ended", seconds=board.patience, pause=5
        )
    )


def slots(emulator, first):
    return [each.kernel.parent.name for each in emulator.boots[first:]]


def test_a_good_system_is_kept_without_server_and_clock_after_a_power_cut(board, emulator, laptop):
    laptop.kubectl("run", "sleeper", f"--image={demo.IMAGE}", "--", "sleep", "86399")
    laptop.kubectl("wait", "--for=condition=Ready", "pod/sleeper", f"--timeout={board.patience}s")
    first = len(emulator.boots)
    stage(board, with_word("new=1"))
    laptop.stop_server()
    emulator.cut_power()
    try:
        await_boots(emulator, first + 2)
        assert result(board)["state"] == "good"
        board.run("grep new=1 /proc/cmdline; until pgrep -xf 'sleep 86399'; do sleep 8; done")
        print(f"without its server the board's clock is off by {board.clock_error():.0f} s")
        assert board.clock_error() < -30
    finally:
        laptop.start_server()
    booted = f"--for=jsonpath={{.status.nodeInfo.bootID}}={board.read(BOOT_ID)}"
    laptop.kubectl("wait", booted, "node/pi-01", f"--timeout={board.patience}s")
    laptop.await_ready("pi-01", board.patience)
    eventually(lambda: abs(board.clock_error()) < 30, "the clock is right", seconds=board.patience, pause=3)
    assert board.run("systemctl show -p NRestarts edgekube-agent") == "NRestarts=0"
    assert slots(emulator, first) == ["loaded", "slot-a"]
    laptop.kubectl("delete", "pod/sleeper", "--now")


def test_a_dead_agent_brings_the_old_system_back(board, emulator):
    first = len(emulator.boots)
    stage(board, with_word("systemd.mask=edgekube-agent.service"), "--timeout 5s --reboot")
    await_boots(emulator, first + 2)
    trial = result(board)
    assert trial["state"] == "bad" and "edgekube status" in trial["reason"]
    assert slots(emulator, first) == ["slot-b", "slot-a"]


def test_a_broken_initramfs_and_a_power_cut_during_the_trial_make_no_endless_loop(board, emulator):
    first = len(emulator.boots)
    stage(board, "echo broken > initramfs8", "--reboot")
    await_boots(emulator, first + 1)
    emulator.cut_power()
    await_boots(emulator, first + 4)
    assert result(board)["reason"] == "it did not come up in 2 attempts"
    assert "Kernel panic" in emulator.console(first + 2)
    assert slots(emulator, first) == ["slot-b", "slot-a", "slot-b", "slot-a"]


def test_a_boot_that_never_reaches_the_gate_is_ended(board, emulator):
    first = len(emulator.boots)
    stage(board, with_word("systemd.unit=local-fs.target"), "--timeout 2s --reboot")
    await_boots(emulator, first + 2)
    assert slots(emulator, first) == ["slot-b", "slot-a"]
    assert "Restarting system" in emulator.console(first)
