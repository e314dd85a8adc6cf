"""What systemd says about units."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from edgekube.provision.steps import ProvisionError, output_of

_PROPERTIES = (
    "Id,LoadState,ActiveState,SubState,NRestarts,NeedDaemonReload,StatusText,ActiveEnterTimestampMonotonic"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class UnitState:
    """A unit's properties (org.freedesktop.systemd1(5)); `since` is in seconds of the monotonic clock."""

    loaded: bool = False
    active: str = "inactive"
    sub: str = "dead"
    restarts: int = 0
    needs_reload: bool = False
    status: str = ""
    since: float = 0.0


def is_booted() -> bool:
    """Tell whether systemd runs this machine (sd_booted(3))."""
    return Path("/run/systemd/system").is_dir()


def unit_states(names: Sequence[str]) -> dict[str, UnitState]:
    """Return the state of each unit; raises ProvisionError."""
    blocks = output_of(("systemctl", "show", f"--property={_PROPERTIES}", *names)).strip().split("\n\n")
    rows = [dict(line.partition("=")[::2] for line in block.splitlines()) for block in blocks]
    return {
        row["Id"]: UnitState(
            loaded=row["LoadState"] == "loaded",
            active=row["ActiveState"],
            sub=row["SubState"],
            restarts=int(row.get("NRestarts", 0)),
            needs_reload=row["NeedDaemonReload"] == "yes",
            status=row.get("StatusText", ""),
            since=int(row["ActiveEnterTimestampMonotonic"]) / 1e6,
        )
        for row in rows
    }


def log_tail(unit: str, *, lines: int = 8) -> str:
    """Return the last lines that a service printed since the boot; "" without a journal."""
    identifier = unit.removesuffix(".service")
    try:
        return output_of(("journalctl", "-b", "-q", "-o", "cat", "-n", str(lines), "-t", identifier)).strip()
    except ProvisionError:
        return ""


@dataclass(frozen=True, slots=True)
class RestartUnit:
    """The step that starts a service, or starts it again."""

    unit: str

    @property
    def summary(self) -> str:
        """The command line."""
        return f"systemctl restart {self.unit}"

    def diff(self) -> str:
        """Return "": it changes no text."""
        return ""

    def apply(self) -> None:
        """Return when the service says that it is ready; raises ProvisionError with the end of its log."""
        try:
            output_of(("systemctl", "restart", self.unit))
        except ProvisionError as error:
            raise ProvisionError(
                f"{self.unit} did not start; systemd keeps trying.\n{log_tail(self.unit) or error}\n"
                f"For more: journalctl -u {self.unit}"
            ) from error
