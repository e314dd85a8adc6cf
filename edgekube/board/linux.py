"""The Linux machine this process runs on, or one whose /proc, /sys, /etc … lie below another root."""

import os
import struct
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from edgekube.board.base import BoardFacts, BoardStats, PreflightFailure
from edgekube.board.checks.inputs import CheckInputs
from edgekube.board.clock import INITIAL_PID_NAMESPACE, LinuxClock
from edgekube.board.facts import read_facts
from edgekube.board.memory_notifier import wait_for_memory_growth
from edgekube.board.preflight import EARLIEST_CLOCK, Depth, preflight_failures
from edgekube.board.stats import read_stats, with_sensors
from edgekube.board.system_files import SystemFiles


@dataclass(frozen=True, slots=True, kw_only=True)
class ProcessTraits:
    """What system calls tell and no file does. None: ask for this process."""

    machine: str | None = None
    """`uname -m`."""
    pointer_bits: int = struct.calcsize("P") * 8
    page_size: int | None = None
    user: int | None = None


class LinuxBoard:
    """
    A Linux machine.

    `disk` is a path on the file system to report (the agent's data), `images` one on that of the
    images; `not_before` the earliest time the clock may show (the start of the CA's validity, epoch
    seconds); `server` whether to check for what a server needs as well (a broker).
    """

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
        self._files = SystemFiles(root)
        self._disk = disk or root
        self._images = images
        self._not_before = not_before
        self._server = server
        self._process = process
        self._now = now

    def facts(self) -> BoardFacts:
        """Return hardware and operating system."""
        process = self._process
        return read_facts(
            self._files,
            machine=process.machine or os.uname().machine,
            pointer_bits=process.pointer_bits,
            page_size=self._page_size(),
        )

    def stats(self, *, sensors: bool = True) -> BoardStats:
        """Return the current resource use."""
        stats = read_stats(self._files, disk=self._disk, now=self._now(), images=self._images)
        return with_sensors(stats, self._files, disk=self._disk) if sensors else stats

    async def wait_for_memory_growth(self, size: int) -> None:
        """Return when the kernel signals that `size` more bytes are in use."""
        await wait_for_memory_growth(self._files, size)

    def condition_failures(self) -> Sequence[PreflightFailure]:
        """Run the checks that are node conditions."""
        return preflight_failures(self.check_inputs(), Depth.CONDITIONS)

    def preflight_failures(self) -> Sequence[PreflightFailure]:
        """Run the preflight checks; return what failed."""
        return preflight_failures(self.check_inputs(), Depth.START)

    def check_inputs(self) -> CheckInputs:
        """Return what the checks look at; another machine's tree tells nothing about its clock."""
        is_own = self._files.root == Path("/")
        return CheckInputs(
            files=self._files,
            is_clock_synchronized=not is_own or LinuxClock().is_synchronized(),
            is_container=is_own and Path("/proc/self/ns/pid").stat().st_ino != INITIAL_PID_NAMESPACE,
            now=self._now(),
            not_before=max(self._not_before, EARLIEST_CLOCK),
            user=os.geteuid() if self._process.user is None else self._process.user,
            page_size=self._page_size(),
            server=self._server,
        )

    def _page_size(self) -> int:
        return self._process.page_size or os.sysconf("SC_PAGE_SIZE")
