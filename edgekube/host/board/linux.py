"""The Linux implementation of the board interface.

It inspects the local machine, or another machine's /proc, /sys and /etc below a different root.
"""

import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from edgekube.host.board.base import BoardFacts, BoardStats
from edgekube.host.board.checks.inputs import CheckInputs
from edgekube.host.board.clock import INITIAL_PID_NAMESPACE, LinuxClock
from edgekube.host.board.facts import read_facts
from edgekube.host.board.memory_notifier import wait_for_memory_growth
from edgekube.host.board.preflight import CONDITIONS, EARLIEST_CLOCK, run
from edgekube.host.board.stats import read_stats, with_sensors
from edgekube.host.board.system_files import SystemFiles
from edgekube.lib.architecture import POINTER_BITS
from edgekube.lib.problems import Problem
from edgekube.lib.process.expendable import (
    BACKGROUND_GROUP,
    FOLDER,
    URGENT_GROUP,
    held_bytes,
    kill_expendable,
)


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessTraits:
    """Machine properties that come from system calls instead of files.

    A field that is None is read from the real system.
    """

    machine: str | None = None
    """The output of `uname -m`."""
    pointer_bits: int = POINTER_BITS
    page_size: int | None = None


class LinuxBoard:
    """A Linux machine, inspected through its /proc, /sys and /etc."""

    def __init__(
        self,
        root: Path = Path("/"),
        *,
        disk: Path | None = None,
        images: Path | None = None,
        not_before: float = 0.0,
        server: bool = True,
        process: ProcessTraits = ProcessTraits(),
        now: Callable[[], float] = time.time,
    ) -> None:
        """Create an inspector for the machine whose /proc, /sys and /etc are below `root`.

        Args:
            disk: A path on the file system whose usage is reported, normally the agent's data directory.
            images: A path on the file system that stores container images.
            not_before: The earliest plausible time in Unix seconds, which is when the cluster's CA became
                valid.
            server: Whether to also check the requirements of a server, such as the MQTT broker.
        """
        self._files = SystemFiles(root)
        self._disk = disk or root
        self._images = images
        self._not_before = not_before
        self._server = server
        self._process = process
        self._now = now

    def facts(self) -> BoardFacts:
        """Return the machine's hardware and operating system properties."""
        process = self._process
        return read_facts(
            self._files, machine=process.machine or os.uname().machine, pointer_bits=process.pointer_bits
        )

    def stats(self, *, sensors: bool = True) -> BoardStats:
        """Return the machine's current resource usage."""
        stats = read_stats(self._files, disk=self._disk, images=self._images)
        return with_sensors(stats, self._files, disk=self._disk) if sensors else stats

    async def wait_for_memory_growth(self, size: int) -> None:
        """Wait until the kernel signals that memory usage has grown by `size` bytes."""
        await wait_for_memory_growth(self._files, size)

    def expendable_bytes(self) -> int:
        """Return the anonymous memory in the cgroups of the helper programs."""
        folder = self._files.path(str(FOLDER)) / "memory"
        return sum(held_bytes(folder / group, with_tmpfs=False) for group in (BACKGROUND_GROUP, URGENT_GROUP))

    def kill_expendable(self, *, limit: int | None) -> int:
        """Kill helper programs, with the least urgent first, and return their number."""
        return kill_expendable(self._files.path("/proc"), self._files.path(str(FOLDER)), limit=limit)

    def condition_failures(self) -> Sequence[Problem]:
        """Run the preflight checks that set Node conditions, and return the failed checks."""
        return run(self.check_inputs(), CONDITIONS)

    def check_inputs(self) -> CheckInputs:
        """Collect the machine state that the preflight checks inspect.

        If the machine's files are read from a root directory other than `/`, its clock cannot be checked and
        counts as synchronized.
        """
        is_local = self._files.root == Path("/")
        return CheckInputs(
            files=self._files,
            is_clock_synchronized=not is_local or LinuxClock().is_synchronized(),
            is_container=is_local and Path("/proc/self/ns/pid").stat().st_ino != INITIAL_PID_NAMESPACE,
            now=self._now(),
            not_before=max(self._not_before, EARLIEST_CLOCK),
            page_size=self._process.page_size or os.sysconf("SC_PAGE_SIZE"),
            server=self._server,
        )
