"""A fake of a node's hardware for tests, which reports the values that the test sets."""

import asyncio
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import Any

from edgekube.api.edge.labels import BOARD_MODEL
from edgekube.host.board.base import BoardFacts, BoardStats
from edgekube.lib.problems import Problem

FACTS = BoardFacts(
    hostname="board",
    architecture="arm64",
    operating_system="linux",
    os_image="Debian GNU/Linux 12 (bookworm)",
    kernel_version="6.12.25+rpt-rpi-v8",
    machine_id="0123456789abcdef0123456789abcdef",
    boot_id="01234567-89ab-cdef-0123-456789abcdef",
    system_uuid="10000000deadbeef",
    model="Raspberry Pi 4 Model B Rev 1.5",
    cpus=4,
    memory=4 << 30,
    labels={
        BOARD_MODEL: "raspberry-pi-4-model-b-rev-1.5",
        "edgekube.io/storage": "sd",
    },
)
STATS = BoardStats(
    cpu_ns=60_000_000_000,
    memory_used=2 << 30,
    memory_working_set=1 << 30,
    memory_available=3 << 30,
    disk_capacity=32 << 30,
    disk_available=20 << 30,
    inodes=2_000_000,
    inodes_free=1_500_000,
    received_bytes=1_000_000,
    sent_bytes=500_000,
    temperature=48.3,
)


class FakeBoard:
    """A fake machine whose properties, measurements and failed host checks are set by tests.

    Tests change these values with the `set_*` methods.
    """

    def __init__(self, facts: BoardFacts = FACTS, stats: BoardStats = STATS) -> None:
        self._facts = facts
        self._stats = stats
        self._failures: Sequence[Problem] = ()
        self._waiting: dict[asyncio.Event, int] = {}
        self.expendable: list[int] = []
        """The memory in bytes of each program of a backup or copy, oldest first."""

    def facts(self) -> BoardFacts:
        """Return the machine's hardware and operating system properties, as set by the test."""
        return self._facts

    def stats(self, *, sensors: bool = True) -> BoardStats:  # noqa: ARG002 - required by the interface
        """Return the machine's measurements, such as its temperature, as set by the test."""
        return self._stats

    async def wait_for_memory_growth(self, size: int) -> None:
        """Wait until a test has lowered the fake machine's available memory by `size` bytes."""
        reached = asyncio.Event()
        self._waiting[reached] = self._stats.memory_available - size
        try:
            await reached.wait()
        finally:
            del self._waiting[reached]

    def expendable_bytes(self) -> int:
        """Return the sum of `expendable`."""
        return sum(self.expendable)

    def kill_expendable(self, *, limit: int | None) -> int:
        """Remove the last entries of `expendable`, free their memory, and return their number."""
        victims = self.expendable[::-1][:limit]
        for size in victims:
            self.expendable.pop()
            self.set_stats(memory_available=self._stats.memory_available + size)
        return len(victims)

    def condition_failures(self) -> Sequence[Problem]:
        """Return the failed host checks that set a node condition, as configured by the test."""
        return self._failures

    def set_facts(self, **changes: Any) -> None:
        """Change the fake machine's properties, such as `boot_id` to simulate a reboot."""
        self._facts = replace(self._facts, **changes)

    def set_stats(self, **changes: Any) -> None:
        """Change some of the fake machine's measurements, such as `temperature`."""
        self._stats = replace(self._stats, **changes)
        for reached, limit in self._waiting.items():
            if self._stats.memory_available <= limit:
                reached.set()

    def set_preflight_failures(self, failures: Sequence[Problem]) -> None:
        """Set the failed checks of the host's prerequisites that the fake board reports."""
        self._failures = tuple(failures)


@dataclass(slots=True, kw_only=True)
class FakeClock:
    """A fake clock that is `offset` seconds ahead of the real one."""

    offset: float = 0.0
    synchronized: bool = False

    def now(self) -> float:
        """Return the real time plus this fake clock's offset, in Unix seconds."""
        return time.time() + self.offset

    def is_synchronized(self) -> bool:
        """Return whether this fake clock was configured to appear synchronized."""
        return self.synchronized

    def step(self, seconds: float) -> None:
        """Move the fake clock by adding `seconds` to its offset from the real time."""
        self.offset += seconds
