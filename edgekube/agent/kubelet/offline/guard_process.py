"""Starts the separate process `fence_guard`, which kills pods whose lease has expired.

A lease is the server's time-limited permission for a pod to run. If the agent runs as a systemd service, so
does `fence_guard`, and systemd reboots the node when that service fails.

Only one process can use the hardware watchdog, and that process is systemd (RuntimeWatchdogSec). The hardware
watchdog resets the node if systemd or the kernel hangs.
"""

import asyncio
import fcntl
import os
import re
import signal
import sys
import time
from contextlib import suppress
from pathlib import Path

from edgekube.agent.kubelet.reboot import reboot_command
from edgekube.lib.process.liveness import STOPPED, thread_states

AS_SERVICE = (
    "systemd-run",
    "--quiet",
    "--collect",
    "--unit=edgekube-fence",
    "--description=edgekube fencing guard (stops pods that must not run while the node is offline)",
    "--nice=-10",
    "--property=OOMScoreAdjust=-1000",
    "--property=WatchdogSec=15",
    "--property=WatchdogSignal=SIGKILL",
    "--property=TimeoutStopSec=1",
    "--property=FailureAction=reboot-force",
)
AS_PROCESS = ("setsid", "--fork")
MAX_SILENCE_SECONDS = 15.0
START_POLLS = 200
POLL_SECONDS = 0.05


def fencing_kind() -> str:
    """Return the Node label value that describes how this node fences pods.

    Fencing stops a pod when the server no longer renews its permission to run. The value is "watchdog" if the
    node can reboot itself when a pod cannot be killed, and "process" otherwise.
    """
    return "watchdog" if reboot_command() else "process"


async def start_guard(folder: Path) -> None:
    """Start the `fence_guard` process unless it is running, and wait until it is active.

    Some pods may run only while the server keeps renewing a time-limited permission, called a lease. When the
    lease expires, for example because the node is offline, the control plane may start a replacement on
    another node. The guard process kills the pod so that the two copies never run at the same time.

    Args:
        folder: The directory that holds one file for each such pod, with the time at which its lease expires.

    Raises:
        OSError: The process cannot be started, or it hung. In that case, the next call replaces it.
    """
    if _is_guarded(folder):
        if not reboot_command():  # Otherwise, systemd's watchdog supervises the guard.
            _kill_hung_guard(folder)
        return
    starter = AS_SERVICE if reboot_command() else AS_PROCESS
    program = (sys.executable, "-IS", Path(__file__).with_name("fence_guard.py"))
    # Test the program first. As a service, a damaged guard would reboot the board after every boot.
    if code := await _run(*program, folder / "nothing-to-guard"):
        raise OSError(
            f"the fencing guard exited with code {code} in a test run. This process stops the pods that "
            "must not run on an offline node. Reinstall edgekube to repair it"
        )
    code = await _run(*starter, *program, folder)
    for _ in range(0 if code else START_POLLS):
        if _is_guarded(folder):
            return
        await asyncio.sleep(POLL_SECONDS)
    raise OSError(
        "cannot start the fencing guard, which stops the pods that must not run on an offline node: "
        f"{starter[0]} exited with code {code}. See the agent's log"
    )


async def _run(*command: str | Path) -> int:
    process = await asyncio.create_subprocess_exec(*command, stdin=asyncio.subprocess.DEVNULL)
    return await process.wait()


def _kill_hung_guard(folder: Path) -> None:
    """Kill the holder of the folder's lock and raise OSError, if it hangs. See proc_locks(5)."""
    status = folder.stat()
    file = f"{os.major(status.st_dev):02x}:{os.minor(status.st_dev):02x}:{status.st_ino}"
    holder = re.search(rf"READ +(\d+) {file} ", Path("/proc/locks").read_text(encoding="ascii"))
    is_silent = False
    with suppress(OSError, ValueError):
        is_silent = time.monotonic() - float(folder.with_suffix(".alive").read_text()) > MAX_SILENCE_SECONDS
    if holder and (is_silent or STOPPED in thread_states(int(holder[1]))):
        os.kill(int(holder[1]), signal.SIGKILL)
        raise OSError("the fencing guard hung and was killed")


def _is_guarded(folder: Path) -> bool:
    lock = os.open(folder, os.O_RDONLY)
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(lock)
    return False
