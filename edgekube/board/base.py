"""The board port: a machine's hardware facts, resource statistics and preflight checks."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

REBOOT = "sudo reboot"
"""The fix of a failure for which nothing else is left to do."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BoardFacts:
    """Hardware and operating system: what does not change until the next boot. Memory in bytes."""

    hostname: str
    architecture: str
    """GOARCH words: arm64, arm, amd64."""
    operating_system: str
    os_image: str
    kernel_version: str
    machine_id: str
    boot_id: str
    system_uuid: str
    model: str
    cpus: int
    memory: int
    page_size: int
    labels: Mapping[str, str] = field(default_factory=dict)
    """Node labels detected from the hardware, e.g. edgekube.io/storage=ssd, edgekube.io/gpu=v3d."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BoardStats:
    """Resource use now: CPU in ns since boot, sizes in bytes, temperature in °C (None: no sensor)."""

    time: float
    """Seconds since the epoch."""
    cpu_ns: int
    memory_used: int
    memory_working_set: int
    memory_available: int
    disk_capacity: int
    disk_available: int
    inodes: int
    inodes_free: int
    received_bytes: int
    sent_bytes: int
    image_disk_capacity: int = 0
    """Of the file system with the images; 0 if that is the same one."""
    image_disk_available: int = 0
    image_inodes: int = 0
    image_inodes_free: int = 0
    processes: int = 0
    """Processes and threads; 0 if unknown."""
    processes_limit: int = 0
    load: tuple[float, float, float] = (0.0, 0.0, 0.0)
    temperature: float | None = None
    throttled: bool = False
    undervoltage: bool = False
    link_bytes: Mapping[str, int] = field(default_factory=dict)
    """Received and sent since boot, by network interface."""
    uplinks: tuple[str, ...] = ()
    """The interfaces of the default routes; without any, all that lead out."""
    disk_written_bytes: int = 0
    """Since boot, to the partition with the agent's data."""


@dataclass(frozen=True, slots=True)
class PreflightFailure:
    """A failed preflight check: the problem, and the command that fixes it. Not `fatal`: a warning."""

    problem: str
    fix: str
    fatal: bool = False
    reason: str = ""
    """In CamelCase, for programs and events."""
    file: str = ""
    line: str = ""
    """The line that `file` needs."""
    undo: str = ""
    check: str = ""
    condition: str = ""
    """The node condition that is true meanwhile."""

    def describe(self) -> str:
        """Return it as a few lines for a terminal."""
        details = {"file": self.file, "line": self.line, "fix": self.fix, "undo": self.undo}
        lines = [f"     {name + ':':<5} {text}" for name, text in details.items() if text]
        return "\n".join([f"{'FAIL' if self.fatal else 'WARN'} {self.reason}: {self.problem}", *lines])


class Board(Protocol):
    """One machine."""

    def facts(self) -> BoardFacts:
        """Return hardware and operating system."""
        ...

    def stats(self, *, sensors: bool = True) -> BoardStats:
        """Return the current resource use; without `sensors` only memory, disk space and processes need be known."""
        ...

    async def wait_for_memory_growth(self, size: int) -> None:
        """Return when `size` more bytes than now are in use; never, where the kernel has no notification."""
        ...

    def condition_failures(self) -> Sequence[PreflightFailure]:
        """Run only the checks that are node conditions; cheap enough for every node status."""
        ...

    def preflight_failures(self) -> Sequence[PreflightFailure]:
        """Check cgroup controllers, kernel features, system packages and the clock; return what failed."""
        ...
