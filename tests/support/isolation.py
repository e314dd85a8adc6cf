"""Gives a test process its own mount, PID and network namespaces, so that it appears to be alone on the host.

The process gets its own /proc, an empty /run and /dev/shm, and only a loopback interface. Three processes
take part:

1. The original process stays in the host's PID namespace, and passes on the exit code.
2. Its child is the init process. It reaps orphans, and cleans up after the tests, however they end.
3. The child of the init process runs the tests.

Other files, cgroups and loop devices are still shared with the host. The test process therefore keeps the PID
of the original process, so that a name that contains `os.getpid()` is unique on the host.

To isolate any command, run `python tests/support/isolation.py COMMAND [ARGUMENT]...` as root.
"""

import contextlib
import ctypes
import os
import re
import signal
import subprocess
import sys
import traceback
from collections.abc import Callable
from pathlib import Path

from edgekube.install.local.sandbox import CGROUPS, remove_cgroups
from edgekube.lib.libc import libc

CLONE_NEWNS = 0x00020000
CLONE_NEWPID = 0x20000000
CLONE_NEWNET = 0x40000000
PR_SET_PDEATHSIG = 1
# The first command disconnects the mounts from the host's. They are then shared again, as under systemd.
SETUP = """
mount --make-rprivate /
mount --make-rshared /
mount --no-mtab -t proc proc /proc
mount --no-mtab -t tmpfs -o mode=755 tests /run
mount --no-mtab -t tmpfs -o mode=1777 tests /dev/shm
mkdir -m 1777 /run/lock
ip link set lo up
resolver=$(readlink --canonicalize-missing /etc/resolv.conf)
case $resolver in /run/*) echo nameserver 192.0.2.53 | install -D -m 644 /dev/stdin "$resolver" ;; esac
"""
COMMAND_PREFIX = (sys.executable, "-P", __file__)
"""The arguments that run the command after them in isolation."""


def enter() -> None:
    """Fork, and return only in the isolated process. The caller must be root and have no other threads."""
    host_pid = os.getpid()
    sys.stdout.flush()
    sys.stderr.flush()
    if libc().unshare(CLONE_NEWNS | CLONE_NEWPID | CLONE_NEWNET):
        raise OSError(ctypes.get_errno(), "cannot create namespaces. In a container, use --privileged")
    # Ctrl-C reaches all three processes. Only the test process reacts, so that its fixtures are finalized.
    on_interrupt = signal.signal(signal.SIGINT, signal.SIG_IGN)
    if init_pid := os.fork():
        _exit_with(lambda: _wait_for(init_pid))
    subprocess.run(["sh", "-ec", SETUP], stdin=subprocess.DEVNULL, check=True)
    foreign_cgroups = _cgroups_named_after(host_pid)
    Path("/proc/sys/kernel/ns_last_pid").write_text(str(host_pid - 1))
    if test_pid := os.fork():
        _exit_with(lambda: _run_init(test_pid, foreign_cgroups))
    signal.signal(signal.SIGINT, on_interrupt)


def _run_init(test_pid: int, foreign_cgroups: set[str]) -> int:
    """Wait for the test process, remove the processes and cgroups that it left, and return its exit code.

    The kernel removes the mounts, their loop devices and the network interfaces together with the namespaces.
    """
    signal.signal(signal.SIGTERM, lambda *_: _kill_namespace())
    libc().prctl(PR_SET_PDEATHSIG, signal.SIGTERM, 0, 0, 0)
    exit_code = _wait_for(test_pid)
    _kill_namespace()
    cgroups = _cgroups_named_after(test_pid) - foreign_cgroups
    for name in cgroups:
        # With cgroup v1, a frozen process cannot exit.
        for state in (CGROUPS / "freezer" / name).rglob("freezer.state"):
            state.write_text("THAWED")
    with contextlib.suppress(ChildProcessError):
        while True:
            os.wait()
    for name in cgroups:
        remove_cgroups(name)
    return exit_code


def _kill_namespace() -> None:
    if os.getpid() != 1:
        raise RuntimeError("only the init process may kill all other processes")
    with contextlib.suppress(ProcessLookupError):
        os.kill(-1, signal.SIGKILL)


def _cgroups_named_after(pid: int) -> set[str]:
    """Return the names of the top-level cgroups that have the form `PREFIX-PID` or `PREFIX-PID-SUFFIX`."""
    is_v2 = (CGROUPS / "cgroup.controllers").exists()
    paths = CGROUPS.glob("*" if is_v2 else "*/*")
    return {path.name for path in paths if re.search(rf"-{pid}(-|$)", path.name)}


def _wait_for(pid: int) -> int:
    """Reap children until this one exits, and return its exit code as a shell reports it."""
    while True:
        child, status = os.wait()
        if child == pid:
            code = os.waitstatus_to_exitcode(status)
            return code if code >= 0 else 128 - code


def _exit_with(work: Callable[[], int]) -> None:
    """Exit with the result of `work`. The caller's cleanup code must run only in the test process."""
    try:
        os._exit(work())
    except BaseException:
        traceback.print_exc()
        os._exit(1)


if __name__ == "__main__":
    enter()
    os.execvp(sys.argv[1], sys.argv[1:])
