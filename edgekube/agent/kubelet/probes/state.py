"""Apply probe thresholds to consecutive results to determine a container's health.

The functions in this module do no I/O.
"""

from dataclasses import dataclass, replace
from enum import Enum

from edgekube.api.types import core_v1


class ProbeKind(Enum):
    """Startup, readiness or liveness probe."""

    STARTUP = "startup"
    READINESS = "readiness"
    LIVENESS = "liveness"

    @property
    def title(self) -> str:
        """The capitalized name that events use, such as "Liveness"."""
        return self.value.capitalize()


@dataclass(frozen=True, slots=True)
class Health:
    """The health of a running container according to its probes. None means no verdict yet."""

    started: bool | None = None
    ready: bool | None = None
    alive: bool | None = None
    message: str = ""
    """The reason why the container is not alive."""


UNKNOWN = Health()


@dataclass(frozen=True, slots=True)
class ProbeHistory:
    """A probe's last result, how often in a row it occurred (`run`), and the current verdict.

    The verdict is whether the probe counts as passing. It is None until the success or failure threshold is
    first reached.
    """

    last: bool | None = None
    run: int = 0
    verdict: bool | None = None


def advance(history: ProbeHistory, probe: core_v1.Probe, *, success: bool) -> ProbeHistory:
    """Add a result to a probe's history, and change the verdict if the threshold is reached.

    Args:
        history: The history before this result. It is not modified.
        probe: The probe's spec. An unset threshold defaults to 1 for successes and 3 for failures.
        success: Whether the latest run of the probe succeeded.
    """
    run = history.run + 1 if history.last is success else 1
    needed = (probe.success_threshold if success else probe.failure_threshold) or (1 if success else 3)
    return ProbeHistory(success, run, success if run >= needed else history.verdict)


def apply_verdict(health: Health, kind: ProbeKind, *, verdict: bool, message: str) -> Health:
    """Return `health` updated with a probe's verdict.

    A failed startup probe counts as a failed liveness probe.

    Args:
        verdict: True if the probe succeeded.
        message: The reason to record if the container is no longer alive.
    """
    if kind is ProbeKind.READINESS:
        return replace(health, ready=verdict)
    if not verdict:
        return replace(health, alive=False, message=message)
    if kind is ProbeKind.STARTUP:
        return replace(health, started=True)
    return replace(health, alive=True)
