"""Simulate a power cut, which ends a machine's processes and loses the data that they have not synced.

The order of the steps in `cut_power` matters:

1. All threads are stopped. An fsync(2) that is in progress while ext4 shuts down can report success although
   its data is lost, so no program may run long enough to see that result.
2. The disk is shut down while the processes still exist. Their exit would unmount the containers' overlay
   file systems, and that syncs the disk.
3. The network is disconnected. Otherwise the kernel would close the TCP connections of the killed processes,
   and their peers would notice the failure at once.
4. The processes are killed, and the disk is mounted again. This unmounts the file systems in image files on
   the disk. They lose their unsynced data too, because the disk no longer accepts their writes.

The disk keeps every write that the kernel has sent to it. Torn sectors and a card's volatile cache are not
simulated.
"""

import os
import signal
import time
from collections.abc import Callable, Collection
from pathlib import Path

from edgekube.install.local.sandbox import send_signal, thaw_killed
from edgekube.lab.disk import Disk
from edgekube.lab.topology import LabError
from edgekube.lib.libc import libc

EXIT_TIMEOUT_SECONDS = 30.0
PROC = Path("/proc")


def cut_power(
    disk: Disk, find_processes: Callable[[], Collection[int]], *, disconnect: Callable[[], None] | None = None
) -> None:
    """Cut the power of a simulated machine. Its disk then holds what the next boot will find.

    Args:
        disk: The machine's disk.
        find_processes: A function that returns the PIDs of all current processes of the machine.
        disconnect: A function that disconnects the machine's network, or None if the machine has no peers.

    Raises:
        LabError: A process does not exit, or the disk cannot be mounted again.
    """
    processes: set[int] = set()
    try:
        _freeze(find_processes, processes)
        disk.shut_down()
        if disconnect is not None:
            disconnect()
    finally:
        _kill(processes)
    disk.mount()


def namespace_processes(init: int) -> set[int]:
    """Return the host PIDs of all processes in the PID namespace of `init` and in nested namespaces.

    This includes commands that were started with nsenter(1), which are not descendants of `init`.
    """
    namespace = _pid_namespace(init)
    if namespace in {None, _pid_namespace(os.getpid())}:
        return set()
    parents = {int(entry.name): _parent(int(entry.name)) for entry in PROC.glob("[0-9]*")}
    found = {pid for pid in parents if _pid_namespace(pid) == namespace}
    while children := {pid for pid, parent in parents.items() if parent in found} - found:
        found |= children
    return found


def _freeze(find_processes: Callable[[], Collection[int]], processes: set[int]) -> None:
    """Stop every thread of a machine, and add the PIDs to `processes`.

    Each thread gets its own signal. A signal for the whole process would wait until one chosen thread
    returns from its system call, and the other threads would keep running until then.
    """
    stopped: set[tuple[int, int]] = set()
    while threads := {(pid, thread) for pid in find_processes() for thread in _threads(pid)} - stopped:
        processes.update(pid for pid, _ in threads)
        for pid, thread in threads:
            libc().tgkill(pid, thread, signal.SIGSTOP)
        stopped |= threads


def _kill(processes: Collection[int]) -> None:
    """Kill stopped processes, and wait until they have exited."""
    outside_parents = {parent for pid in processes if (parent := _parent(pid))}.difference(processes)
    for pid in processes:
        send_signal(pid, signal.SIGKILL)
    thaw_killed(processes)
    deadline = time.monotonic() + EXIT_TIMEOUT_SECONDS
    while remaining := [pid for pid in processes if _parent(pid) is not None]:
        if time.monotonic() > deadline:
            raise LabError(f"the processes {remaining} did not exit after SIGKILL")
        # nsenter(1) stops itself when its child stops. A PID namespace cannot end before it reaps that child.
        for parent in outside_parents:
            send_signal(parent, signal.SIGCONT)
        time.sleep(0.01)


def _threads(pid: int) -> list[int]:
    try:
        return [int(entry.name) for entry in (PROC / str(pid) / "task").iterdir()]
    except OSError:
        return []


def _parent(pid: int) -> int | None:
    """Return the PID of a process's parent, or None if the process has exited."""
    try:
        state, parent = (PROC / str(pid) / "stat").read_bytes().rpartition(b")")[2].split()[:2]
    except (OSError, ValueError):
        return None
    return None if state in {b"Z", b"X"} else int(parent)


def _pid_namespace(pid: int) -> int | None:
    try:
        return (PROC / str(pid) / "ns/pid").stat().st_ino
    except OSError:
        return None
