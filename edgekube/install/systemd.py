"""Query the state and logs of systemd units, and restart them."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from edgekube.install.steps import ProvisionError, output_of

_PROPERTIES = "Id,ActiveState,SubState,NRestarts,NeedDaemonReload,StatusText,ActiveEnterTimestampMonotonic"


@dataclass(frozen=True, slots=True, kw_only=True)
class UnitState:
    """The properties of a unit (org.freedesktop.systemd1(5)).

    `since` is when the unit became active, in seconds on the monotonic clock.
    """

    active: str = "inactive"
    sub: str = "dead"
    restarts: int = 0
    needs_reload: bool = False
    status: str = ""
    since: float = 0.0


def is_booted() -> bool:
    """Return whether this machine was booted with systemd (sd_booted(3))."""
    return Path("/run/systemd/system").is_dir()


def unit_states(names: Sequence[str]) -> dict[str, UnitState]:
    """Return the state of each unit, keyed by name.

    Raises:
        ProvisionError: systemctl failed.
    """
    blocks = output_of(("systemctl", "show", f"--property={_PROPERTIES}", *names)).strip().split("\n\n")
    units = [dict(line.partition("=")[::2] for line in block.splitlines()) for block in blocks]
    return {
        properties["Id"]: UnitState(
            active=properties["ActiveState"],
            sub=properties["SubState"],
            restarts=int(properties.get("NRestarts", 0)),
            needs_reload=properties["NeedDaemonReload"] == "yes",
            status=properties.get("StatusText", ""),
            since=int(properties["ActiveEnterTimestampMonotonic"]) / 1e6,
        )
        for properties in units
    }


def log_tail(unit: str, *, lines: int = 8) -> str:
    """Return a service's last log lines from this boot, or "" if the journal is unavailable."""
    identifier = unit.removesuffix(".service")
    try:
        return output_of(("journalctl", "-b", "-q", "-o", "cat", "-n", str(lines), "-t", identifier)).strip()
    except ProvisionError:
        return ""


@dataclass(frozen=True, slots=True)
class RestartUnit:
    """A step that starts or restarts a service."""

    unit: str

    @property
    def summary(self) -> str:
        """The systemctl command that this step runs."""
        return f"systemctl restart {self.unit}"

    def diff(self) -> str:
        """Return "", because this step has no text diff."""
        return ""

    def apply(self) -> None:
        """Restart the service and wait until it reports that it is ready.

        Raises:
            ProvisionError: The service did not start. The message includes the end of its log.
        """
        try:
            output_of(("systemctl", "restart", self.unit))
        except ProvisionError as error:
            raise ProvisionError(
                f"{self.unit} did not start. systemd will keep trying to start it.\n"
                f"{log_tail(self.unit) or error}\n"
                f"To see the full log, run: journalctl -u {self.unit}",
                problem_reason="NotStarted",
            ) from error
