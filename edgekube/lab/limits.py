"""Give a simulated machine the disk speed and the memory of a small board, with cgroup v1 or v2.

The machine's cgroup has one child for the pods, and one for all other processes. The memory limit covers
both, including their page cache. /proc/meminfo still shows the memory of the host.

With cgroup v2, the same cgroup limits the disk, except for the journal of its file system. With cgroup v1,
the root cgroup limits the disk, as `blkio_merger` explains.
"""

import contextlib
import os
import re
import shlex
import stat
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from edgekube.host.runtime.cgroups import Cgroups
from edgekube.lab import blkio_merger
from edgekube.lab.disk import V1_READ_LIMITS, Disk
from edgekube.lab.power import namespace_processes
from edgekube.lab.topology import LabError

READ_BYTES_PER_SECOND = 20_000_000
WRITE_BYTES_PER_SECOND = 10_000_000
MEMORY_BYTES = 512 << 20
CGROUPS = Cgroups()


@dataclass(frozen=True, slots=True, kw_only=True)
class MachineLimits:
    """The limits of the machine that has this cgroup and this disk."""

    cgroup: str
    disk: Disk

    def apply(self, init: int) -> None:
        """Limit a running machine whose first process has the host PID `init`, and empty its page cache.

        Raises:
            LabError: The kernel lacks a controller, or the machine already uses too much memory.
        """
        try:
            self._create_cgroups()
            self._move_processes(init)
            _drop_page_cache(Path(f"/proc/{init}/root{self.disk.folder.resolve()}"))
            self._limit_memory(max(MEMORY_BYTES - self._uncharged_bytes(), 0))
            self._limit_disk(init)
        except (OSError, subprocess.CalledProcessError) as error:
            self.remove()
            raise LabError(
                f"cannot limit the memory and the disk of the cgroup {self.cgroup}: {error}"
            ) from error

    def remove(self) -> None:
        """Remove the limits, if there are any."""
        self.disk.set_v1_limits(read=0, write=0)
        with contextlib.suppress(FileNotFoundError):
            if self._system.exists():
                self._limit_memory(None)
                limits = self._folder / "io.max"
                for line in limits.read_text().splitlines():
                    limits.write_text(f"{line.split()[0]} rbps=max wbps=max")

    def command(self, command: Sequence[str]) -> list[str]:
        """Return the command line that runs `command` within the limits."""
        enter = "".join(f"echo 0 > {shlex.quote(str(file))}; " for file in self._process_lists())
        return ["sh", "-ec", f'{enter}exec "$@"', "sh", *command]

    def _process_lists(self) -> list[Path]:
        """Return the files that must list each process that is not in a pod."""
        folders = (self._system, V1_READ_LIMITS.parent) if CGROUPS.version == 1 else (self._system,)
        return [folder / "cgroup.procs" for folder in folders]

    @property
    def _folder(self) -> Path:
        return CGROUPS.folder("memory", self.cgroup)

    @property
    def _system(self) -> Path:
        return self._folder / "system"

    def _create_cgroups(self) -> None:
        self._folder.mkdir(exist_ok=True)
        self._system.mkdir(exist_ok=True)
        if CGROUPS.version == 2:
            for folder in (CGROUPS.root, self._folder):
                (folder / "cgroup.subtree_control").write_text("+memory +io")

    def _move_processes(self, init: int) -> None:
        moved: set[int] = set()
        while outside := namespace_processes(init).difference(CGROUPS.processes(self.cgroup), moved):
            moved |= outside
            for pid in outside:
                with contextlib.suppress(ProcessLookupError):
                    for file in self._process_lists():
                        file.write_text(str(pid))

    def _uncharged_bytes(self) -> int:
        """Return the memory that processes allocated before they moved. Their old cgroup still counts it."""
        pids = (self._system / "cgroup.procs").read_text().split()
        used = sum(_read_field(Path(f"/proc/{pid}/status"), "RssAnon:") << 10 for pid in pids)
        return max(used - _read_field(self._system / "memory.stat", "anon|rss"), 0)

    def _limit_memory(self, size_bytes: int | None) -> None:
        if CGROUPS.version == 2:
            (self._folder / "memory.max").write_text("max" if size_bytes is None else str(size_bytes))
            if (swap := self._folder / "memory.swap.max").exists():
                swap.write_text("max" if size_bytes is None else "0")
        else:
            (self._folder / "memory.limit_in_bytes").write_text(
                "-1" if size_bytes is None else str(size_bytes)
            )

    def _limit_disk(self, init: int) -> None:
        device = self.disk.device_number()
        if CGROUPS.version == 2:
            # The host's cache of the image would otherwise count as the machine's memory.
            self.disk.bypass_host_cache()
            limit = f"{device} rbps={READ_BYTES_PER_SECOND} wbps={WRITE_BYTES_PER_SECOND}"
            (self._folder / "io.max").write_text(limit)
            return
        self.disk.set_v1_limits(read=READ_BYTES_PER_SECOND, write=WRITE_BYTES_PER_SECOND)
        in_background = ("nsenter", "-t", str(init), "-p", "setsid", "--fork")
        merger = (sys.executable, "-I", "-S", str(blkio_merger.__file__))
        subprocess.run(  # noqa: S603 - our own program
            (*in_background, *merger, CGROUPS.folder("blkio", self.cgroup), V1_READ_LIMITS, device),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            cwd="/",
            check=True,
        )


def _drop_page_cache(top: Path) -> None:
    """Evict the files below a directory from the page cache, where they may count for another cgroup."""
    for _, _, names, folder in os.fwalk(top):
        for name in names:
            with contextlib.suppress(OSError):
                if stat.S_ISREG(os.lstat(name, dir_fd=folder).st_mode):
                    descriptor = os.open(name, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK, dir_fd=folder)
                    with os.fdopen(descriptor, "rb"):
                        os.fdatasync(descriptor)
                        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)


def _read_field(file: Path, name_pattern: str) -> int:
    """Return the number that follows a name at the start of a line, or 0 if there is none."""
    with contextlib.suppress(OSError):
        if found := re.search(rf"^(?:{name_pattern})\s+(\d+)", file.read_text(), re.MULTILINE):
            return int(found[1])
    return 0
