"""Start and stop sandboxes, which run programs in separate namespaces as if on another machine.

A sandbox consists of a supervisor process and its children. It creates no mounts, interfaces or firewall
rules in the host's namespaces, and its own namespaces are not named on the host. All of that disappears when
the supervisor exits.

Only cgroups and files remain. `remove_cgroups` removes the cgroups, and the owner of the data directory
removes the files.
"""

import contextlib
import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import msgspec

from edgekube.install.local import host_network
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.files import private_folder, write_atomic

CGROUPS = Path("/sys/fs/cgroup")
STARTUP_TIMEOUT_SECONDS = 10.0
"""The time to wait for the supervisor to appear in the new namespaces."""

CGROUP_RELEASE_SECONDS = 5.0
"""The time to wait for the kernel to release an empty cgroup."""


class SandboxError(EdgekubeError):
    """A sandbox (programs that run in their own Linux namespaces) cannot be started or stopped."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Machine:
    """Describes a sandbox, which is a set of programs that run in their own Linux namespaces.

    `children` holds the name and the command of each program. `addresses` holds the addresses of the
    sandbox's interface in CIDR notation, and is empty for no interface. If `isolated` is False, the programs
    run in the host's namespaces.
    """

    name: str
    run_dir: Path
    log_dir: Path
    children: Sequence[tuple[str, Sequence[str]]]
    addresses: tuple[str, ...] = ()
    isolated: bool = True
    hostname: str = ""
    """The sandbox's host name. "" keeps the name of the host."""
    online: bool = False
    """Whether the sandbox can open connections to everything that the host can reach."""
    host_children: Sequence[tuple[str, Sequence[str]]] = ()
    """Programs that are supervised like `children`, but run in the host's network namespace."""
    files_dir: Path | None = None
    """The directory for the sandbox's own /var/log and /var/lib/kubelet. None means `log_dir`/machine."""


class MachineRef(msgspec.Struct, frozen=True):
    """Identifies a running sandbox (programs in their own namespaces) by its supervisor's PID.

    The PID is the one that the host sees.
    """

    pid: int
    start_time: int
    """The process start time, field 22 of /proc/<pid>/stat (see proc(5)). It detects a reused PID."""
    launcher: int
    isolated: bool


def start(machine: Machine, descriptors: Sequence[int] = ()) -> MachineRef:
    """Start a sandbox, which is a supervisor process and its children in new Linux namespaces.

    The sandbox is recorded in the run directory so that `find` can locate it. The supervisor and its first
    child inherit the file descriptors in `descriptors`.
    """
    handle = launch(machine, descriptors)
    write_atomic(_file(machine.run_dir, machine.name), msgspec.json.encode(handle))
    return handle


def launch(machine: Machine, descriptors: Sequence[int] = ()) -> MachineRef:
    """Start a sandbox (programs in their own Linux namespaces) without recording it on disk.

    Use `start` instead if other processes must be able to find the sandbox.
    """
    host_children = list(machine.host_children)
    if machine.online:
        host_children.append((host_network.PROGRAM, host_network.slirp_command()))
    if not host_children:
        return _launch(machine, descriptors)
    # The supervisor is PID 1 of the sandbox. It keeps the host's network namespace open for these programs.
    with Path("/proc/thread-self/ns/net").open("rb") as namespace:
        enter_host = ("nsenter", f"--net=/proc/1/fd/{namespace.fileno()}")
        wrapped = [(name, (*enter_host, *command)) for name, command in host_children]
        machine = replace(machine, children=(*machine.children, *wrapped), host_children=wrapped)
        return _launch(machine, descriptors, supervisor_only=(namespace.fileno(),))


def _launch(
    machine: Machine, descriptors: Sequence[int], *, supervisor_only: Sequence[int] = ()
) -> MachineRef:
    plan = {
        "isolated": machine.isolated,
        "online": machine.online,
        "addresses": machine.addresses,
        "log_dir": str(machine.log_dir),
        "files_dir": str(machine.files_dir or machine.log_dir / "machine"),
        "children": [[name, list(command)] for name, command in machine.children],
        "helpers": [name for name, _ in machine.host_children],
        "descriptors": list(descriptors),
        "hostname": machine.hostname,
    }
    command = [sys.executable, "-m", "edgekube.install.local.supervisor", json.dumps(plan)]
    if machine.isolated:
        command = [*_unshare(), *command]
    private_folder(machine.log_dir)
    with (machine.log_dir / "supervisor.log").open("ab") as log:
        launcher = subprocess.Popen(  # noqa: S603 - our own program
            command,
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            pass_fds=(*descriptors, *supervisor_only),
            start_new_session=True,
            cwd="/",
        )
    pid = first_child(launcher) if machine.isolated else launcher.pid
    # The process keeps running after this one exits. Prevent the ResourceWarning from Popen.
    launcher.returncode = 0
    return MachineRef(pid, _start_time(pid) or 0, launcher.pid, machine.isolated)


def find(run_dir: Path, name: str) -> MachineRef | None:
    """Return the running sandbox (programs in their own namespaces) with this name, or None."""
    try:
        handle = msgspec.json.decode(_file(run_dir, name).read_bytes(), type=MachineRef)
    except (FileNotFoundError, msgspec.DecodeError):
        return None
    return handle if alive(handle) else None


def was_started(run_dir: Path, name: str) -> bool:
    """Return True if the sandbox (a set of namespaced processes) was started and never stopped.

    The result is also True if the sandbox has crashed since it was started.
    """
    return _file(run_dir, name).exists()


def alive(handle: MachineRef) -> bool:
    """Return True if a sandbox (programs in their own Linux namespaces) is still running.

    The sandbox is running as long as its supervisor process is.
    """
    return _start_time(handle.pid) == handle.start_time


def stop(run_dir: Path, name: str, *, timeout: float = 30.0) -> None:
    """Gracefully stop a sandbox (programs in their own Linux namespaces), if it is running.

    Args:
        run_dir: The directory in which the sandbox is recorded.
        name: The name of the sandbox.
        timeout: The seconds to wait after SIGTERM before sending SIGKILL.

    Raises:
        SandboxError: The sandbox's supervisor process does not exit even after SIGKILL.
    """
    handle = find(run_dir, name)
    if handle is not None:
        for number, seconds in ((signal.SIGTERM, timeout), (signal.SIGKILL, 10.0)):
            send_signal(handle.pid, number)
            if wait_for_exit(handle, seconds):
                break
        else:
            raise SandboxError(
                f"cannot stop the supervisor: process {handle.pid} did not exit after SIGTERM and SIGKILL"
            )
    _file(run_dir, name).unlink(missing_ok=True)


def kill(handle: MachineRef) -> None:
    """Kill a sandbox (a supervisor and its children in Linux namespaces), and wait for its exit.

    Raises:
        SandboxError: The supervisor process does not exit.
    """
    if not alive(handle):
        return
    send_signal(handle.pid, signal.SIGKILL)
    if not wait_for_exit(handle, 1.0):
        thaw_killed([handle.pid])
    if not wait_for_exit(handle, 9.0):
        raise SandboxError(
            f"cannot kill the supervisor: process {handle.pid} did not exit within 10 s of SIGKILL"
        )


def thaw_killed(pids: Iterable[int]) -> None:
    """Thaw the pods among killed processes and their descendants.

    An agent freezes a pod while it copies its volume. With cgroup v1, a frozen process cannot exit.
    """
    pending = list(pids)
    while pending:
        process = Path(f"/proc/{pending.pop()}")
        with contextlib.suppress(OSError):
            if pod := re.search(r":freezer:/((?:.*/)?pod[^/\n]+)", (process / "cgroup").read_text()):
                (CGROUPS / "freezer" / pod[1] / "freezer.state").write_text("THAWED")
            for children in process.glob("task/*/children"):
                pending += map(int, children.read_text().split())


def kill_strays(logs: Path) -> None:
    """Kill every sandbox (processes in their own namespaces) whose log directory is under `logs`.

    Each sandbox is found by the command line of its supervisor process, so no state file is needed.
    """
    found = {pid: _start_time(pid) for pid in _supervisors(logs)}
    for pid in found:
        send_signal(pid, signal.SIGKILL)
    deadline = time.monotonic() + 10.0
    while any(began is not None and _start_time(pid) == began for pid, began in found.items()):
        if time.monotonic() > deadline:
            raise SandboxError(
                f"cannot kill leftover supervisors: some of the processes {sorted(found)} did not "
                "exit within 10 s of SIGKILL"
            )
        time.sleep(0.02)


def enter(handle: MachineRef, command: Sequence[str]) -> list[str]:
    """Return the nsenter(1) command line that runs `command` in a running sandbox.

    A sandbox is a group of processes in their own Linux namespaces.
    """
    if not handle.isolated:
        return list(command)
    return ["nsenter", "-t", str(handle.pid), "-m", "-n", "-p", "-u", "-i", *command]


def remove_cgroups(parent: str, *, seconds: float = CGROUP_RELEASE_SECONDS) -> None:
    """Remove the empty cgroup tree `parent` from every cgroup v1 and v2 hierarchy.

    The removal is retried for up to `seconds`.
    """
    roots = [CGROUPS, *(path for path in CGROUPS.iterdir() if path.is_dir())]
    trees = [tree for root in roots if (tree := root / parent.lstrip("/")).is_dir()]
    deadline = time.monotonic() + seconds
    # rmdir(2) can fail with EBUSY for a moment after the last process in a cgroup has exited.
    while (trees := [tree for tree in trees if not _try_remove(tree)]) and time.monotonic() < deadline:
        time.sleep(0.05)


def _try_remove(tree: Path) -> bool:
    """Try to remove a cgroup tree, and return True if it is gone."""
    for folder, _, _ in os.walk(tree, topdown=False):
        with contextlib.suppress(OSError):
            Path(folder).rmdir()
    return not tree.is_dir()


def _unshare() -> list[str]:
    # With slave propagation, mounts created in the sandbox are not visible on the host. The sandbox still
    # follows the host's shared mounts, such as the disks of a lab.
    return [
        "unshare",
        "--mount",
        "--net",
        "--pid",
        "--uts",
        "--ipc",
        "--fork",
        "--kill-child=KILL",
        "--mount-proc",
        "--propagation",
        "slave",
    ]


def _supervisors(logs: Path) -> Iterable[int]:
    """Yield the PIDs of the supervisor processes whose log directory is under `logs`.

    The PIDs of the unshare(1) processes that started these supervisors are included.
    """
    for folder in Path("/proc").glob("[0-9]*"):
        found = log_dir_of(int(folder.name))
        if found is not None and found.is_relative_to(logs):
            yield int(folder.name)


def running_log_dirs() -> set[Path]:
    """Return the log directories of all edgekube supervisor processes that run on this host."""
    return set(filter(None, map(log_dir_of, _supervisors(Path("/")))))


def is_inside() -> bool:
    """Return whether this process runs in a sandbox, such as a machine of a lab."""
    return log_dir_of(1) is not None


def log_dir_of(pid: int) -> Path | None:
    """Return the log directory of the supervisor with this PID, or None if it is not a supervisor."""
    folder = plan_of(pid).get("log_dir")
    return Path(folder) if isinstance(folder, str) else None


def plan_of(pid: int) -> dict[str, Any]:
    """Return the configuration of the supervisor with this PID, which is empty for any other process."""
    with contextlib.suppress(OSError, ValueError, TypeError):
        argv = Path(f"/proc/{pid}/cmdline").read_bytes().decode(errors="replace").rstrip("\0").split("\0")
        if "edgekube.install.local.supervisor" in argv:
            return dict(json.loads(argv[-1]))
    return {}


def send_signal(pid: int, number: int) -> None:
    """Send a signal to a process, unless it has already exited."""
    with contextlib.suppress(ProcessLookupError):
        os.kill(pid, number)


def first_child(launcher: subprocess.Popen[bytes]) -> int:
    """Wait until `launcher` has forked a process into the new namespaces, and return its PID.

    Raises:
        SandboxError: The launcher exited, or no process appeared in time.
    """
    children = Path(f"/proc/{launcher.pid}/task/{launcher.pid}/children")
    deadline = time.monotonic() + STARTUP_TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        if launcher.poll() is not None:
            raise SandboxError(
                "cannot create the cluster's Linux namespaces: unshare exited with code "
                f"{launcher.returncode}. See supervisor.log"
            )
        pids = children.read_text().split()
        if pids:
            return int(pids[0])
        time.sleep(0.01)
    raise SandboxError(
        "timed out after starting unshare: no process appeared in the new namespaces. See supervisor.log"
    )


def wait_for_exit(handle: MachineRef, seconds: float) -> bool:
    """Wait up to `seconds` for a sandbox's supervisor process to exit. Return True if it did."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        with contextlib.suppress(ChildProcessError):
            os.waitpid(handle.launcher, os.WNOHANG)
        # Also wait for the launcher, which holds the listening socket until its child has exited.
        if _start_time(handle.pid) != handle.start_time and _start_time(handle.launcher) is None:
            return True
        time.sleep(0.02)
    return False


def _start_time(pid: int) -> int | None:
    try:
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    except (FileNotFoundError, ProcessLookupError):
        return None
    return None if fields[0] in "ZX" else int(fields[19])


def _file(run_dir: Path, name: str) -> Path:
    return run_dir / f"{name}.json"
