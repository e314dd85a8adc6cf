"""Defines `Problem`, and collects the problems and automatic repairs of a server or agent process.

A log line does not reach the owner of a remote board. A component therefore reports a lasting fault as a
`Problem`, whose reason selects the remedy in the `catalog` package. `edgekube.server.health.monitor` combines
the problems of all processes with the findings of the server's checks into one list.
"""

import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import TYPE_CHECKING, Literal

import msgspec
from msgspec.structs import replace

from edgekube.lib.errors import FatalError

if TYPE_CHECKING:
    from edgekube.lib.problems.entry import Entry, Fix

log = logging.getLogger(__name__)

MAX_PROBLEMS = 64
"""The maximum number of problems that are kept. Further problems are only logged."""
MAX_PER_SOURCE = 8
MAX_REPAIRS = 64
"""The maximum number of unpublished repairs. The oldest ones are dropped."""
EXPECTED: Mapping[str, object] = {"is_expected": True}
"""The `extra` argument of a log call that is no problem even if it repeats. See `repeated_errors`."""
Severity = Literal["Critical", "Warning", "Info"]
"""Critical means that an app or a protection does not work. Warning means that something is going to fail.
Info describes an expected state.
"""


def expected_if(condition: object) -> Mapping[str, object]:
    """Return EXPECTED if `condition` is true, and otherwise an `extra` argument that has no effect."""
    return EXPECTED if condition else {}


def retry_in(seconds: float) -> Mapping[str, object]:
    """Return the `extra` argument of a log call whose failed operation is repeated only after `seconds`."""
    return {"retry_seconds": seconds}


class Subject(msgspec.Struct, frozen=True, order=True):
    """What has a problem. `kind` is an API kind, "Server", "Volume", "Cluster", or "" for this machine."""

    kind: str = ""
    namespace: str = ""
    name: str = ""

    @classmethod
    def node(cls, name: str) -> "Subject":
        """Return the subject for the node with this name."""
        return cls(kind="Node", name=name)

    def __str__(self) -> str:
        if not self.name:
            return f"The {self.kind.lower()} {self.namespace}".rstrip() if self.kind else "This machine"
        return f"{self.kind} {self.namespace}/{self.name}" if self.namespace else f"{self.kind} {self.name}"


class Problem(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, rename="camel"):
    """A fault that edgekube cannot repair by itself. The properties and `str` load the catalog.

    Attributes:
        reason: The key of an entry in the catalog, such as "StoreDamaged".
        message: The observed cause.
        values: The values of the remedy's placeholders. The subject provides `kind`, `namespace` and `name`.
        variant: The name of a more specific fix in the catalog's entry.
        since: When the problem began, in RFC 3339 format. By default, it is when the server first found it.
        nodes: The nodes on which the problem of a workload occurs.
        caused_by: The subjects whose failure explains this problem. It is then listed only as their effect.
    """

    reason: str
    message: str
    subject: Subject = Subject()
    values: Mapping[str, str] = {}
    variant: str = ""
    since: str = ""
    nodes: tuple[str, ...] = ()
    caused_by: tuple[Subject, ...] = ()

    def __str__(self) -> str:
        return f"{self.message.rstrip('.')} (see {self.docs}). {self.remedy} {self.command}".rstrip()

    def because(self, cause: str) -> "Problem":
        """Return a copy of this problem whose message ends with `cause`."""
        return replace(self, message=f"{self.message.rstrip('.')}: {cause}")

    def about(self, subject: Subject) -> "Problem":
        """Return this problem with the given subject, unless it already has one."""
        return self if self.subject.kind else replace(self, subject=subject)

    def with_values(self, **values: str) -> "Problem":
        """Return a copy of this problem with more values for its placeholders."""
        return replace(self, values={**self.values, **values})

    @property
    def _entry(self) -> "Entry":
        from edgekube.lib.problems.catalog import CATALOG, UNKNOWN  # noqa: PLC0415 - saves the agent's memory

        return CATALOG.get(self.reason, UNKNOWN)

    @property
    def severity(self) -> Severity:
        """How serious the problem is."""
        return self._entry.severity

    @property
    def fails_gate(self) -> bool:
        """Whether the problem prevents an installation, and rolls back an upgrade or a trial boot."""
        return self.severity == "Critical" and not self._entry.is_external

    @property
    def title(self) -> str:
        """A short label, such as "Too hot"."""
        return self._entry.title or self.reason

    @property
    def summary(self) -> str:
        """The words that follow the subject, such as "is too hot"."""
        return self._entry.summary

    @property
    def fix(self) -> "Fix":
        """The remedy and its command, with the placeholders filled in."""
        names = msgspec.structs.asdict(self.subject) | {"kind": self.subject.kind.lower()}
        return self._entry.fix(self.variant).filled({**names, **self.values})

    @property
    def remedy(self) -> str:
        """What the owner should do."""
        return self.fix.remedy

    @property
    def command(self) -> str:
        """The shell command that belongs to the remedy, or "" if there is none."""
        return self.fix.command

    @property
    def docs(self) -> str:
        """The troubleshooting section, as a path in the repository."""
        return f"docs/troubleshooting/{self._entry.docs}"


def merged(problems: Iterable[Problem]) -> list[Problem]:
    """Return the first problem of each reason and subject, with the messages of the others appended."""
    groups: dict[tuple[str, Subject], list[Problem]] = {}
    for each in problems:
        groups.setdefault((each.reason, each.subject), []).append(each)
    return [
        replace(group[0], message=" ".join(dict.fromkeys(f"{each.message.rstrip('.')}." for each in group)))
        if len(group) > 1
        else group[0]
        for group in groups.values()
    ]


@dataclass(frozen=True, slots=True, kw_only=True)
class HealthCheck:
    """A test of one function of a process. It runs whenever a user runs `edgekube status` on the machine.

    Attributes:
        run: Returns "" if the function works. Otherwise, it returns or raises the cause of the failure.
            A ProblemError replaces `problem`.
        problem: The problem that a failure means. The cause is appended to its message.
        is_periodic: Whether the check also runs in the background. It must then not write to the disk or
            send network traffic.
        needs_server: Whether the check fails on an offline node. It then runs only for `status --online`.
        is_gate_only: Whether the check is so expensive that it runs only for `status --gate`.
    """

    run: Callable[[], Awaitable[str]]
    problem: Problem
    is_periodic: bool = False
    needs_server: bool = False
    is_gate_only: bool = False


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
        from edgekube.lib.aio import Signal  # noqa: PLC0415 - the CLI needs `Problem`, but not asyncio

        self.changed = Signal()
        """Notified when a problem begins, changes or ends, and when a repair is recorded."""
        self.name = ""
        """The name of the node or the server. It is empty until the process has started."""
        self.checks: tuple[HealthCheck, ...] = ()
        self.delayed: set[str] = set()
        """The reasons that are reported only after their fault has lasted for a while."""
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
        log.error(
            "%s: %s (`edgekube status` shows the remedy)", problem.reason, problem.message, extra=EXPECTED
        )
        if identity in self._current or len(self._current) < MAX_PROBLEMS:
            self._current[identity] = problem
            self.changed.notify()

    def update(self, source: str, found: Iterable[Problem]) -> None:
        """Report the problems in `found`, and clear all others that were passed with the same `source`."""
        current = {
            (each.reason, f"{source}#{number}"): each
            for number, each in enumerate(islice(found, MAX_PER_SOURCE))
        }
        for reason, key in self._current.keys() - current.keys():
            if key.startswith(f"{source}#"):
                self.clear(reason, key=key)
        for (_, key), each in current.items():
            self.report(each, key=key)

    def has(self, *reasons: str) -> bool:
        """Return whether a current problem has one of these reasons."""
        return any(each.reason in reasons for each in self.current)

    def clear(self, reason: str, *, key: str = "") -> None:
        """Record that the problem with this reason and key has ended. Do nothing if there is none."""
        if ended := self._current.pop((reason, key), None):
            log.info("the problem %s has ended: %s", reason, ended.message)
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
