"""Reads the size of the machine's memory, from which the server derives its limits."""

import os
from contextlib import suppress
from pathlib import Path

SMALL_NODE_BYTES = 768 << 20
"""The memory below which a node's helper programs trade speed for memory. A board with 1 GB has more."""


def machine_memory_bytes(root: Path = Path("/")) -> int:
    """Return the size of the physical memory, or the limit of this process's cgroups if that is lower."""
    sizes = [os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")]
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controller, path = line.split(":", 2)
            name = "memory.limit_in_bytes" if controller else "memory.max"
            cgroup = Path(path.lstrip("/"))
            for each in (cgroup, *cgroup.parents) if controller in {"", "memory"} else ():
                with suppress(OSError, ValueError):  # A cgroup without a limit has no file, or "max".
                    sizes.append(int((root / "sys/fs/cgroup" / controller / each / name).read_text()))
    return min(sizes)


def available_bytes() -> int:
    """Return the memory that a new program can use without swapping, from proc_meminfo(5)."""
    words = Path("/proc/meminfo").read_bytes().split()
    return int(words[words.index(b"MemAvailable:") + 1]) << 10


def resident_bytes() -> int:
    """Return the resident memory of this process, from proc_pid_statm(5).

    Importing psutil would cost the server more memory.

    Raises:
        OSError: The process is out of file descriptors.
    """
    return int(Path("/proc/self/statm").read_bytes().split()[1]) * os.sysconf("SC_PAGE_SIZE")
