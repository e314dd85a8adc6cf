"""Test that the board recovers by itself from a power cut, a reboot and a kernel hang."""

import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import pytest

from .board import BOOT_ID, eventually, power_command

# This is long enough for the capacitors of a power supply to drain.
OFF_SECONDS = 5


@dataclass(frozen=True)
class Restart:
    """The measurements of one restart.

    `ssh`, `ready` and `answer` are the seconds from `cause` until SSH worked, the node was Ready, and the pod
    responded. `clock_error` is the board's clock offset in seconds at the first login.
    """

    cause: str
    ssh: float
    ready: float
    answer: float
    clock_error: float


def expendable_boot(board):
    """Return the board's boot ID, or skip the test if restarting the board is unsafe.

    It is unsafe if the board is a container or is the computer that runs these tests.
    """
    boot_id = board.read(BOOT_ID)
    own = Path(BOOT_ID)
    if (own.exists() and own.read_text().strip() == boot_id) or board.attempt(
        "systemd-detect-virt -c"
    ).stdout != "none\n":
        pytest.skip("the board is a container, or is the computer that runs these tests")
    return boot_id


def take_down(board, options):
    """Reboot or power-cycle the board, and return a description of the method.

    The boot is timed from the moment this function returns.
    """
    if not options.power_off:
        board.attempt("systemctl reboot", root=True)
        return "the reboot command (no --power-off)"
    off, on = (power_command(each, board.host) for each in (options.power_off, options.power_on))
    try:
        subprocess.run(off, shell=True, check=True)
        time.sleep(OFF_SECONDS)
    finally:
        subprocess.run(on, shell=True, check=True)
    return "power on"


@pytest.fixture(scope="session")
def restart(board, pods, web, options):
    old = board.read(BOOT_ID) if options.power_off and not board.is_local else expendable_boot(board)
    cause = take_down(board, options)
    start = time.monotonic()

    def seconds_until(check, what):
        eventually(check, what, seconds=options.timeout_seconds, pause=1)
        return time.monotonic() - start

    with ThreadPoolExecutor() as threads:
        answer = threads.submit(
            seconds_until, lambda: pods.fetch_from_web("boot") not in {"", old}, "the pod responds"
        )
        new = board.await_boot_after(old)
        ssh = time.monotonic() - start
        clock_error = board.clock_error()
        ready = seconds_until(lambda: pods.is_ready(new), "the node is Ready")
        return Restart(cause, ssh, ready, answer.result(), clock_error)


@pytest.mark.needs("pods", "reboot")
def test_node_and_pod_recover_after_board_restart(board, restart, note):
    """From power to Ready and to a pod's first answer."""
    note(
        f"after {restart.cause}: ssh {restart.ssh:.0f} s, Ready {restart.ready:.0f} s, first "
        f"response {restart.answer:.0f} s"
    )
    restarts = board.run("systemctl show --value -p NRestarts edgekube-agent")
    assert restarts == "0", f"the agent was restarted {restarts} times. The support bundle has its log"


@pytest.mark.needs("pods", "reboot")
def test_board_clock_is_corrected_after_restart(board, restart, note):
    """Clock after a cold boot."""
    note(f"{restart.clock_error:+.0f} s at the first login after {restart.cause}")
    eventually(
        lambda: abs(board.clock_error()) < 60, "the board's clock is correct", seconds=board.timeout, pause=2
    )
    note(f"then {board.clock_error():+.1f} s")


@pytest.mark.needs("crash")
def test_watchdog_resets_board_after_kernel_hang(board, note):
    """Watchdog resets a kernel that hangs."""
    old = expendable_boot(board)
    if board.read("/sys/class/watchdog/watchdog0/state") != "active":
        pytest.skip("no watchdog is armed, so the board would not recover")
    # With kernel.panic set to 0, the kernel hangs after the crash until the watchdog resets the board.
    crash = "sleep 2; sync; echo 0 > /proc/sys/kernel/panic; echo c > /proc/sysrq-trigger"
    board.run(f"test -w /proc/sysrq-trigger; systemd-run --quiet sh -ec '{crash}'", root=True)
    start = time.monotonic()
    board.await_boot_after(old)
    note(f"ssh answers again after {time.monotonic() - start:.0f} s")
