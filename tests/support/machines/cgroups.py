"""Manages the cgroups that contain all processes of a test machine, in cgroup v1 or v2."""

import contextlib
import os
import signal
import time
from pathlib import Path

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


def remove(name: str) -> None:
    """Kill every process in the cgroups and remove them."""
    deadline = time.monotonic() + 60
    while left := [path for top in directories(name) for path, _, _ in os.walk(top, topdown=False)]:
        assert time.monotonic() < deadline, f"{left[0]} cannot be removed"
        pids = set()
        for path in left:
            with contextlib.suppress(OSError):
                pids.update(map(int, Path(path, "cgroup.procs").read_text().split()))
                os.rmdir(path)
        # Processes in other PID namespaces are listed as 0.
        for pid in sorted(pids - {0}):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(0.02)
