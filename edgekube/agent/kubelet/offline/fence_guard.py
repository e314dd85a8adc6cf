"""Kills pods whose lease has expired, even if the agent has stopped or hangs.

The guard runs as a separate process, with `python -IS fence_guard.py FOLDER`. Each file in the folder is
named after a pod's UID and contains a deadline on CLOCK_MONOTONIC. The guard holds a lock on the folder, and
exits when no deadline is left. Under systemd, it feeds the watchdog of its unit unless a pod cannot be
killed.

This module imports nothing from edgekube, so that it stays small and keeps running during an upgrade.
"""

import fcntl
import os
import re
import signal
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path

POLL_SECONDS = 1.0
LINGER_SECONDS = 60.0
"""The time after its deadline during which a pod is still killed.

The runtime may have been starting a container.
"""


def read_deadlines(folder: Path) -> dict[str, float]:
    """Return the time at which each pod must be killed, by pod UID.

    A deadline is shortly before the end of the server's permission for the pod to run, which leaves time for
    a watchdog reboot. Deadlines that passed more than `LINGER_SECONDS` ago are omitted.
    """
    deadlines = {}
    with suppress(OSError):
        for file in folder.iterdir():
            with suppress(OSError, ValueError):
                deadlines[file.name] = float(file.read_text())
    return {
        uid: deadline for uid, deadline in deadlines.items() if time.monotonic() < deadline + LINGER_SECONDS
    }


def kill_pod(uid: str, proc: Path = Path("/proc")) -> bool:
    """Kill the processes in a pod's containers, and return True if they are stuck in the kernel.

    The conmon monitors are not killed. A stuck pod causes a watchdog reboot of the node. A process that only
    waits for CPU time to exit does not count as stuck, because any user could otherwise cause a reboot with a
    CPU limit of 1m.
    """
    states = set()
    cgroup_pattern = re.compile(f"/pod{re.escape(uid)}/(?!conmon)".encode())
    for process in proc.iterdir():
        with suppress(OSError):
            if process.name.isdecimal() and cgroup_pattern.search((process / "cgroup").read_bytes()):
                os.kill(int(process.name), signal.SIGKILL)
                states.add((process / "stat").read_bytes().rpartition(b") ")[2][:1])
    return b"D" in states and b"R" not in states


def feed_watchdog() -> None:
    """Send a watchdog keep-alive to systemd (sd_notify(3))."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.sendto(
                b"WATCHDOG=1", socket.MSG_DONTWAIT, f"\0{address[1:]}" if address[0] == "@" else address
            )


def _record_heartbeat(folder: Path) -> None:
    """Show the agent that this process works, unless systemd's watchdog supervises it."""
    if not os.environ.get("WATCHDOG_USEC"):
        with suppress(OSError):
            folder.with_suffix(".alive").write_text(str(time.monotonic()))


def guard(folder: Path) -> None:
    """Kill each pod when its lease expires, and return when no lease is left.

    A lease is the server's time-limited permission for a pod to keep running.

    Args:
        folder: The directory that contains one file with the lease deadline for each pod.
    """
    lock = os.open(folder, os.O_RDONLY)
    # Check again after releasing the lock, because the agent does not start another guard while it is held.
    while read_deadlines(folder):
        _record_heartbeat(folder)
        fcntl.flock(lock, fcntl.LOCK_SH)
        while deadlines := read_deadlines(folder):
            now = time.monotonic()
            _record_heartbeat(folder)
            if not [uid for uid, deadline in deadlines.items() if deadline <= now and kill_pod(uid)]:
                feed_watchdog()
            time.sleep(
                min([POLL_SECONDS, *(deadline - now for deadline in deadlines.values() if deadline > now)])
            )
        fcntl.flock(lock, fcntl.LOCK_UN)


if __name__ == "__main__":
    with suppress(FileNotFoundError):
        guard(Path(sys.argv[1]))
