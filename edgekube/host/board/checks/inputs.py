"""The inputs that all preflight checks receive."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from edgekube.host.board.system_files import SystemFiles

REBOOT_NOTE = "/var/lib/edgekube/reboot-advised"
"""A file with the ID of the boot during which a check recommended a reboot."""
BOOT_ID = "/proc/sys/kernel/random/boot_id"


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckInputs:
    """The inputs of the preflight checks: a machine's state and the services it will run.

    Times are in Unix seconds.
    """

    files: SystemFiles
    now: float
    not_before: float
    """The earliest plausible time."""
    page_size: int
    is_clock_synchronized: bool = True
    is_container: bool = False
    """Whether this is a container. If so, the host is responsible for the clock, swap and watchdog."""
    server: bool = True
    agent: bool = True
    data_dir: str = "/"
    ports: Mapping[str, int] = field(default_factory=dict)
    """The TCP ports that the services will listen on, keyed by the name of the setting."""
    brokers: Sequence[tuple[str, int]] = ()
    certificates: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    """The start and end of each certificate's validity, keyed by file."""

    @property
    def was_rebooted(self) -> bool:
        """Whether the machine has rebooted since a preflight check recommended a reboot."""
        return self.files.text(REBOOT_NOTE) not in {"", self.files.text(BOOT_ID)}
