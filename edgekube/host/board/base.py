"""The board interface, which provides hardware facts, resource statistics and preflight checks."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Protocol

from edgekube.lib.problems import Problem


@dataclass(frozen=True, slots=True, kw_only=True)
class BoardFacts:
    """The hardware and operating system properties that stay constant until the next boot.

    `memory` is in bytes.
    """

    hostname: str
    architecture: str
    """The architecture as a GOARCH value, such as arm64, arm or amd64."""
    operating_system: str
    os_image: str
    kernel_version: str
    machine_id: str
    boot_id: str
    system_uuid: str
    model: str
    cpus: int
    memory: int
    labels: Mapping[str, str] = field(default_factory=dict)
    """Node labels that only a reboot can change, such as edgekube.io/storage=ssd."""


@dataclass(frozen=True, slots=True, kw_only=True)
class BoardStats:
    """A snapshot of a machine's resource usage.

    CPU time is in nanoseconds since boot, and sizes are in bytes. The temperature is in °C, or None if there
    is no sensor.
    """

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
    """The capacity of the file system that stores images, or 0 if it is not a separate one."""
    image_disk_available: int = 0
    image_inodes: int = 0
    image_inodes_free: int = 0
    processes: int = 0
    """The number of processes and threads, or 0 if unknown."""
    processes_limit: int = 0
    temperature: float | None = None
    link_bytes: Mapping[str, int] = field(default_factory=dict)
    """The bytes received and sent since boot, by network interface."""
    uplinks: tuple[str, ...] = ()
    """The interfaces of the default routes, or all external interfaces if there is no default route."""
    disk_written_bytes: int = 0
    """The bytes written since boot to the partition that holds the agent's data."""


def has_written(before: int, now: int) -> bool:
    """Return whether a disk was written between two readings of `BoardStats.disk_written_bytes`.

    Periodic writes wait for this, so that an idle node writes nothing. A disk without a counter always has
    the value 0, and counts as written.
    """
    return now != before or not now


class Board(Protocol):
    """The interface for inspecting a machine's hardware and operating system."""

    def facts(self) -> BoardFacts:
        """Return the machine's hardware and operating system properties."""
        ...

    def stats(self, *, sensors: bool = True) -> BoardStats:
        """Return the machine's current resource usage.

        If `sensors` is false, an implementation may omit everything except memory, disk space and process
        counts.
        """
        ...

    async def wait_for_memory_growth(self, size: int) -> None:
        """Wait until the machine's memory usage grows by `size` bytes.

        This never returns if the kernel does not support memory notifications.
        """
        ...

    def expendable_bytes(self) -> int:
        """Return the memory that killing the helper programs would certainly free."""
        ...

    def kill_expendable(self, *, limit: int | None) -> int:
        """Kill the `limit` least needed helper programs, or all jobs if it is None. Return how many."""
        ...

    def condition_failures(self) -> Sequence[Problem]:
        """Run only the preflight checks that set Node conditions, and return the failed checks.

        These checks are cheap enough to run for every Node status update.
        """
        ...
