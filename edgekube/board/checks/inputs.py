"""What the checks look at."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from edgekube.board.system_files import SystemFiles

REBOOT_NOTE = "/var/lib/edgekube/reboot-advised"
"""Holds the id of the boot during which a reboot was advised."""
BOOT_ID = "/proc/sys/kernel/random/boot_id"


@dataclass(frozen=True, slots=True, kw_only=True)
class CheckInputs:
    """A machine's files, what system calls tell of it, and what is to run on it. Times are Unix seconds."""

    files: SystemFiles
    now: float
    not_before: float
    """The earliest time that can be true."""
    user: int
    page_size: int
    is_clock_synchronized: bool = True
    is_container: bool = False
    """Clock, swap and watchdog are then the host's business."""
    server: bool = True
    agent: bool = True
    data_dir: str = "/"
    ports: Mapping[str, int] = field(default_factory=dict)
    """Setting → TCP port that a service is to listen on."""
    brokers: Sequence[tuple[str, int]] = ()
    certificates: Mapping[str, tuple[float, float]] = field(default_factory=dict)
    """File → begin and end of its validity."""

    @property
    def was_rebooted(self) -> bool:
        """Whether the machine has booted since a check advised a reboot."""
        return self.files.text(REBOOT_NOTE) not in {"", self.files.text(BOOT_ID)}
