"""Reads the resource usage and OOM kill counts of containers from cgroup v1 or v2 files."""

import contextlib
import os
from pathlib import Path

from edgekube.host.runtime.base import ContainerStats, DiskIo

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
            return (self._stats_v2 if self.version == 2 else self._stats_v1)(container, path)
        except OSError:
            return None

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

    def _stats_v2(self, container: str, path: str) -> ContainerStats:
        folder = self.folder("", path)
        cpu = _read_fields(folder / "cpu.stat")
        try:
            usage = int((folder / "memory.current").read_text())
            memory = _read_fields(folder / "memory.stat")
        except FileNotFoundError:  # The memory controller is not enabled.
            usage = 0
            memory = {}
        return ContainerStats(
            id=container,
            cpu_ns=cpu["usage_usec"] * 1000,
            memory_bytes=usage,
            # As in cAdvisor, memory that the kernel can reclaim immediately does not count.
            working_set_bytes=max(0, usage - memory.get("inactive_file", 0)),
            pids=_read_number(folder / "pids.current"),
            rss_bytes=memory.get("anon", 0),
            cache_bytes=memory.get("file", 0),
            swap_bytes=_read_number(folder / "memory.swap.current"),
            page_faults=memory.get("pgfault", 0),
            major_page_faults=memory.get("pgmajfault", 0),
            cpu_periods=cpu.get("nr_periods", 0),
            throttled_periods=cpu.get("nr_throttled", 0),
            throttled_ns=cpu.get("throttled_usec", 0) * 1000,
            disks=_disks_v2(folder),
        )

    def _stats_v1(self, container: str, path: str) -> ContainerStats:
        folder = self.folder("memory", path)
        usage = int((folder / "memory.usage_in_bytes").read_text())
        memory = _read_fields(folder / "memory.stat")
        cpu = {name: int(value) for name, value in _read_rows(self.folder("cpu", path) / "cpu.stat")}
        return ContainerStats(
            id=container,
            cpu_ns=int((self.folder("cpuacct", path) / "cpuacct.usage").read_text()),
            memory_bytes=usage,
            working_set_bytes=max(0, usage - memory.get("total_inactive_file", 0)),
            pids=_read_number(self.folder("pids", path) / "pids.current"),
            rss_bytes=memory.get("total_rss", 0),
            cache_bytes=memory.get("total_cache", 0),
            swap_bytes=memory.get("total_swap", 0),
            page_faults=memory.get("total_pgfault", 0),
            major_page_faults=memory.get("total_pgmajfault", 0),
            cpu_periods=cpu.get("nr_periods", 0),
            throttled_periods=cpu.get("nr_throttled", 0),
            throttled_ns=cpu.get("throttled_time", 0),
            disks=_disks_v1(self.folder("blkio", path)),
        )


def _disks_v2(folder: Path) -> dict[str, DiskIo]:
    """Read io.stat, which has lines such as `179:0 rbytes=4096 wbytes=0 rios=1 wios=0`."""
    disks = {}
    for row in _read_rows(folder / "io.stat"):
        values = dict(field.split("=", 1) for field in row if "=" in field)
        if "rios" in values:
            # Some kernels print the devices without I/O at the start of the next device's line.
            device = [field for field in row if "=" not in field][-1]
            disks[device] = DiskIo(
                reads=int(values["rios"]),
                writes=int(values["wios"]),
                read_bytes=int(values["rbytes"]),
                written_bytes=int(values["wbytes"]),
            )
    return disks


def _disks_v1(folder: Path) -> dict[str, DiskIo]:
    """Read the blkio controller's files, which have lines such as `179:0 Read 4096`."""
    requests, sizes = (
        {(row[0], row[1]): int(row[2]) for row in _read_rows(folder / name) if len(row) == 3}
        for name in ("blkio.throttle.io_serviced_recursive", "blkio.throttle.io_service_bytes_recursive")
    )
    return {
        device: DiskIo(
            reads=requests.get((device, "Read"), 0),
            writes=requests.get((device, "Write"), 0),
            read_bytes=sizes.get((device, "Read"), 0),
            written_bytes=sizes.get((device, "Write"), 0),
        )
        for (device, _), count in requests.items()
        if count
    }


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


def _read_rows(file: Path) -> list[list[str]]:
    """Return the words of each line of a file, or no lines if the file's controller is not enabled."""
    try:
        return [line.split() for line in file.read_text().splitlines()]
    except OSError:
        return []


def _read_number(file: Path) -> int:
    try:
        return int(file.read_text())
    except OSError:
        return 0
