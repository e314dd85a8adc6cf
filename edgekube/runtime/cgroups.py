"""Reads the resource usage and OOM kill counts of containers from cgroup v1 or v2 files."""

import contextlib
import os
from pathlib import Path

from edgekube.runtime.base import ContainerStats

ROOT = Path("/sys/fs/cgroup")
MAX_DESCENDANTS = 1000
"""The maximum number of cgroups to scan below a pod's cgroup.

A limit is needed because root in a container can create cgroups by using a user namespace.
"""


class Cgroups:
    """Reads the cgroup file system that is mounted at `root` (see cgroups(7)).

    All `path` arguments are cgroup paths as podman reports them, such as /pods/libpod-1.
    """

    def __init__(self, root: Path = ROOT) -> None:
        self.root = root

    @property
    def version(self) -> int:
        """The cgroup version, which is 2 if the unified hierarchy has the controllers and otherwise 1."""
        return 2 if (self.root / "cgroup.controllers").exists() else 1

    def folder(self, controller: str, path: str) -> Path:
        """Return the directory that holds the given controller's files for a cgroup."""
        base = self.root if self.version == 2 else self.root / controller
        return base / path.lstrip("/")

    def stats(self, container: str, path: str) -> ContainerStats | None:
        """Return the resource usage of a cgroup, or None if the cgroup no longer exists."""
        try:
            memory, inactive, cpu = (
                self._read_usage_v2(path) if self.version == 2 else self._read_usage_v1(path)
            )
        except OSError:
            return None
        return ContainerStats(
            id=container,
            cpu_ns=cpu,
            memory_bytes=memory,
            # As in cAdvisor, memory that the kernel can reclaim immediately does not count.
            working_set_bytes=max(0, memory - inactive),
            pids=_read_number(self.folder("pids", path) / "pids.current"),
        )

    def processes(self, path: str) -> tuple[int, ...]:
        """Return the PIDs in a cgroup and its descendants. A missing cgroup has none."""
        folders = [self.folder("memory", path)]
        pids = list[int]()
        for folder in folders:
            with contextlib.suppress(OSError), os.scandir(folder) as entries:
                folders += [Path(entry) for entry in entries if entry.is_dir()][
                    : MAX_DESCENDANTS - len(folders)
                ]
                pids += map(int, (folder / "cgroup.procs").read_text().split())
        return tuple(pids)

    def oom_kills(self, path: str) -> int:
        """Return the number of processes that the OOM killer has killed in a cgroup.

        With cgroup v2, the count includes descendants. The result is 0 if the cgroup no longer exists.
        """
        name = "memory.events" if self.version == 2 else "memory.oom_control"
        try:
            return _read_fields(self.folder("memory", path) / name).get("oom_kill", 0)
        except OSError:
            return 0

    def _read_usage_v2(self, path: str) -> tuple[int, int, int]:
        """Return the memory usage and inactive file cache in bytes, and the CPU time in nanoseconds."""
        folder = self.folder("", path)
        cpu = _read_fields(folder / "cpu.stat")["usage_usec"] * 1000
        try:
            memory = int((folder / "memory.current").read_text())
            inactive = _read_fields(folder / "memory.stat").get("inactive_file", 0)
        except FileNotFoundError:  # The memory controller is not enabled.
            memory = inactive = 0
        return memory, inactive, cpu

    def _read_usage_v1(self, path: str) -> tuple[int, int, int]:
        """Return the memory usage and inactive file cache in bytes, and the CPU time in nanoseconds."""
        memory = self.folder("memory", path)
        return (
            int((memory / "memory.usage_in_bytes").read_text()),
            _read_fields(memory / "memory.stat").get("total_inactive_file", 0),
            int((self.folder("cpuacct", path) / "cpuacct.usage").read_text()),
        )


def slice_of(path: str) -> str:
    """Return the systemd slice to use for a cgroup path when systemd manages the cgroups.

    Dashes are replaced, because a dash in a slice name creates a nested slice (see systemd.slice(5)).
    """
    # The slice must not be edgekube.slice, where the server and the agent run. Everything in this slice is
    # killed together with the pods.
    return path.strip("/").partition("/")[0].replace("-", "_") + "_pods.slice"


def _read_fields(file: Path) -> dict[str, int]:
    pairs = (line.split() for line in file.read_text().splitlines())
    return {pair[0]: int(pair[1]) for pair in pairs if len(pair) == 2}


def _read_number(file: Path) -> int:
    try:
        return int(file.read_text())
    except OSError:
        return 0
