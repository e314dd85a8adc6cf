"""Manages the cgroups that contain all processes of a test machine, in cgroup v1 or v2."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from edgekube.lab import blkio_merger
from edgekube.lab.disk import V1_READ_LIMITS, Disk
from edgekube.lab.limits import READ_BYTES_PER_SECOND, WRITE_BYTES_PER_SECOND

ROOT = Path("/sys/fs/cgroup")
MEMORY_BYTES = 2 << 30


def is_unified() -> bool:
    return (ROOT / "cgroup.procs").exists()


def directories(name: str) -> list[Path]:
    trees = [ROOT] if is_unified() else [tree for tree in ROOT.iterdir() if not tree.is_symlink()]
    return [tree / name for tree in trees]


def enter(name: str) -> None:
    """Create the cgroups, and move this process into them."""
    for directory in directories(name):
        directory.mkdir(exist_ok=True)
        for file in ("cpuset.cpus", "cpuset.mems"):
            if (directory.parent / file).exists():
                (directory / file).write_text((directory.parent / file).read_text())
        for file in ("memory.max", "memory.limit_in_bytes"):
            if (directory / file).exists():
                (directory / file).write_text(str(MEMORY_BYTES))
        (directory / "cgroup.procs").write_text("0")


@contextlib.contextmanager
def slow_card(name: str, disk: Disk) -> Iterator[None]:
    """Limit a disk to the speed of an SD card during one boot, in the same way as a lab does."""
    device = disk.device_number()
    if is_unified():
        disk.bypass_host_cache()
        (ROOT / "cgroup.subtree_control").write_text("+io")
        (ROOT / name).mkdir(exist_ok=True)
        limit = f"{device} rbps={READ_BYTES_PER_SECOND} wbps={WRITE_BYTES_PER_SECOND}"
        (ROOT / name / "io.max").write_text(limit)
        yield
        return
    disk.set_v1_limits(read=READ_BYTES_PER_SECOND, write=WRITE_BYTES_PER_SECOND)
    command = (sys.executable, "-I", blkio_merger.__file__, ROOT / "blkio" / name, V1_READ_LIMITS, device)
    with subprocess.Popen(command, stdin=subprocess.DEVNULL) as merger:
        try:
            yield
        finally:
            merger.kill()


def processes(name: str) -> set[int]:
    """Return the PIDs of all processes in the cgroups."""
    pids = set()
    for path in _subtrees(name):
        with contextlib.suppress(OSError):
            pids.update(map(int, Path(path, "cgroup.procs").read_text().split()))
    # Processes in other PID namespaces are listed as 0.
    return pids - {0}


def remove(name: str) -> None:
    """Kill every process in the cgroups and remove them."""
    deadline = time.monotonic() + 60
    while left := _subtrees(name):
        assert time.monotonic() < deadline, f"{left[0]} cannot be removed"
        for pid in sorted(processes(name)):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        for path in left:
            with contextlib.suppress(OSError):
                os.rmdir(path)
        time.sleep(0.02)


def _subtrees(name: str) -> list[str]:
    """Return the directories of the cgroups and their descendants, children first."""
    return [path for top in directories(name) for path, _, _ in os.walk(top, topdown=False)]
