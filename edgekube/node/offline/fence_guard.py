"""
Kills pods whose lease is over, also when the agent is stopped or hangs: `python -IS fence_guard.py FOLDER`.

Each file of the folder is named by a pod's uid and holds a deadline (CLOCK_MONOTONIC). The guard holds a lock on the
folder, and ends when no deadline is left to watch. Under systemd it feeds its unit's watchdog, unless a pod survives.
It imports nothing of edgekube: it is small, and outlives upgrades.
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
"""How long after its deadline a pod is looked for: the runtime may have been starting a container."""


def read_deadlines(folder: Path) -> dict[str, float]:
    """Return the deadlines that still need watching, by uid."""
    found = {}
    with suppress(OSError):
        for file in folder.iterdir():
            with suppress(OSError, ValueError):
                found[file.name] = float(file.read_text())
    return {uid: at for uid, at in found.items() if time.monotonic() < at + LINGER_SECONDS}


def kill_pod(uid: str, proc: Path = Path("/proc")) -> bool:
    """
    Kill the processes in a pod's containers, not their monitors; tell whether they are stuck in the kernel.

    Those that only wait for their turn to exit are not: with a limit of 1m CPU anybody could have the board rebooted.
    """
    states = set()
    mark = re.compile(f"/pod{re.escape(uid)}/(?!conmon)".encode())
    for process in proc.iterdir():
        with suppress(OSError):
            if process.name.isdecimal() and mark.search((process / "cgroup").read_bytes()):
                os.kill(int(process.name), signal.SIGKILL)
                states.add((process / "stat").read_bytes().rpartition(b") ")[2][:1])
    return b"D" in states and b"R" not in states


def feed_watchdog() -> None:
    """Tell systemd that all is well (sd_notify(3))."""
    if address := os.environ.get("NOTIFY_SOCKET"):
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sock:
            sock.sendto(
                b"WATCHDOG=1", socket.MSG_DONTWAIT, f"\0{address[1:]}" if address[0] == "@" else address
            )


def guard(folder: Path) -> None:
    """Watch until there is nothing to."""
    lock = os.open(folder, os.O_RDONLY)
    # Looked at again without the lock: the agent starts no other guard while it is held.
    while read_deadlines(folder):
        fcntl.flock(lock, fcntl.LOCK_SH)
        while deadlines := read_deadlines(folder):
            now = time.monotonic()
            if not [uid for uid, at in deadlines.items() if at <= now and kill_pod(uid)]:
                feed_watchdog()
            time.sleep(min([POLL_SECONDS, *(at - now for at in deadlines.values() if at > now)]))
        fcntl.flock(lock, fcntl.LOCK_UN)


if __name__ == "__main__":
    with suppress(FileNotFoundError):
        guard(Path(sys.argv[1]))
