"""Collects the lasting problems and automatic repairs of a server or agent process.

A log line does not reach the owner of a remote board. A component therefore reports a lasting problem here,
together with its remedy. The process then publishes it, for example as a condition.
"""

import logging
import shlex
from collections import deque
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path

from edgekube.lib.aio import Signal
from edgekube.lib.errors import FatalError
from edgekube.lib.troubleshooting import with_pointer

log = logging.getLogger(__name__)

MAX_PROBLEMS = 64
"""The maximum number of problems that are kept. Further problems are only logged."""
MAX_REPAIRS = 64
"""The maximum number of unpublished repairs. The oldest ones are dropped."""
EXPECTED: Mapping[str, object] = {"is_expected": True}
"""The `extra` argument of a log call that is no problem even if it repeats. See `repeated_errors`."""
READ_LOG = "To find the cause, read the log:"
"""The remedy for a problem with an unknown cause. `edgekube status` adds the command that prints the log."""


def expected_if(condition: object) -> Mapping[str, object]:
    """Return EXPECTED if `condition` is true, and otherwise an `extra` argument that has no effect."""
    return EXPECTED if condition else {}


def retry_in(seconds: float) -> Mapping[str, object]:
    """Return the `extra` argument of a log call whose failed operation is repeated only after `seconds`."""
    return {"retry_seconds": seconds}


@dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """A fault that edgekube cannot repair by itself.

    Attributes:
        reason: The kind of fault in CamelCase, such as "StoreDamaged".
        message: What is wrong.
        remedy: What the owner should do. If there is a command, the last sentence introduces it.
        command: A shell command that applies the remedy on this machine, or "" if there is none.
    """

    reason: str
    message: str
    remedy: str
    command: str = ""

    def __str__(self) -> str:
        return f"{with_pointer(self.message.rstrip('.'), self.reason)}. {self.remedy} {self.command}".rstrip()

    def because(self, cause: str) -> "Problem":
        """Return a copy of this problem whose message ends with `cause`."""
        return replace(self, message=f"{self.message.rstrip('.')}: {cause}")


def disk_remedy(reason: str, message: str, *, path: Path) -> Problem:
    """Return a problem whose cause is that the disk that holds `path` is full, read-only or failing."""
    return Problem(
        reason=reason,
        message=message,
        remedy=(
            "If the disk is full, delete files. If it is read-only or has errors, reboot, and replace the SD "
            "card if the problem returns. Show the free space and the kernel's errors:"
        ),
        command=f"sudo df -h {shlex.quote(str(path))}; sudo dmesg --level=crit,err | tail",
    )


@dataclass(frozen=True, slots=True, kw_only=True)
class HealthCheck:
    """A test of one function of a process. It runs whenever a user runs `edgekube status` on the machine.

    Attributes:
        run: Returns "" if the function works. Otherwise, it returns or raises the cause of the failure.
        problem: The problem that a failure means. The cause is appended to its message.
        is_periodic: Whether the check also runs in the background. It must then not write to the disk or
            send network traffic.
        needs_server: Whether the check fails on an offline node. It then runs only for `status --online`.
    """

    run: Callable[[], Awaitable[str]]
    problem: Problem
    is_periodic: bool = False
    needs_server: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class Repair:
    """A fault that edgekube has repaired by itself. `reason` is in CamelCase, like that of an event."""

    reason: str
    message: str


class ProblemError(FatalError):
    """The process cannot start or continue until the owner applies the remedy of `problem`."""

    def __init__(self, problem: Problem) -> None:
        super().__init__(str(problem))
        self.problem = problem


class Problems:
    """The current problems of one process, and the repairs that it has not published yet.

    Call its methods before the event loop starts, or from the event loop's thread.
    """

    def __init__(self) -> None:
        self.changed = Signal()
        """Notified when a problem begins, changes or ends, and when a repair is recorded."""
        self.name = ""
        """The name of the node or the server. It is empty until the process has started."""
        self.checks: tuple[HealthCheck, ...] = ()
        self._current: dict[tuple[str, str], Problem] = {}
        self._repairs: deque[Repair] = deque(maxlen=MAX_REPAIRS)

    @property
    def current(self) -> tuple[Problem, ...]:
        """The problems that have not been cleared, oldest first."""
        return tuple(self._current.values())

    @property
    def is_started(self) -> bool:
        """Whether the process has finished starting."""
        return bool(self.name)

    @property
    def has_repairs(self) -> bool:
        """Whether `take_repairs` would return a repair."""
        return bool(self._repairs)

    def mark_started(self, name: str, *checks: HealthCheck) -> None:
        """Record that the node or server `name` has started, and that `checks` should pass from now on."""
        self.name = name
        self.checks = checks
        self.changed.notify()

    def report(self, problem: Problem, *, key: str = "") -> None:
        """Record and log a problem, unless it is already recorded with the same text.

        Args:
            problem: The problem. It replaces an earlier one with the same reason and key.
            key: Distinguishes problems that have the same reason, for example by the path of a file.
        """
        identity = (problem.reason, key)
        if self._current.get(identity) == problem:
            return
        log.error("%s", problem, extra=EXPECTED)
        if identity in self._current or len(self._current) < MAX_PROBLEMS:
            self._current[identity] = problem
            self.changed.notify()

    def clear(self, reason: str, *, key: str = "") -> None:
        """Record that the problem with this reason and key has ended. Do nothing if there is none."""
        if self._current.pop((reason, key), None) is not None:
            log.info("the problem %s has ended", f"{reason} ({key})" if key else reason)
            self.changed.notify()

    def repaired(self, reason: str, message: str) -> None:
        """Record and log an automatic repair, so that it can be published as an event."""
        log.warning("%s", message)
        self._repairs.append(Repair(reason=reason, message=message))
        self.changed.notify()

    def take_repairs(self) -> tuple[Repair, ...]:
        """Return the repairs that were recorded since the last call, oldest first."""
        repairs = tuple(self._repairs)
        self._repairs.clear()
        return repairs
