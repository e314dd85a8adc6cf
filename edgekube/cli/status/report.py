"""Define the report of `edgekube status` and format it as text or JSON."""

import json
from collections.abc import Iterator
from dataclasses import asdict, dataclass, field
from typing import NamedTuple

from edgekube.cli.terminal import escape_controls
from edgekube.lib.problems import Problem as ReportedProblem
from edgekube.lib.troubleshooting import section_of

HEALTHY = 0
UNHEALTHY = 3
"""The exit code if something has failed, as in `systemctl status`."""
UNKNOWN = 4
"""The exit code if the state could not be determined, as in `systemctl status`."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Problem:
    """One problem with its remedy.

    Attributes:
        reason: A stable name in CamelCase, for programs.
        problem: What is wrong.
        fatal: True if something does not work (FAIL), and False for a warning (WARN).
        affects: The workloads that lack ready pods because of this problem.
        command: A command that can be pasted into a shell.
        docs: The troubleshooting section. By default, it is the section of `reason`.
    """

    reason: str
    problem: str
    fatal: bool = True
    cause: str = ""
    affects: tuple[str, ...] = ()
    fix: str = ""
    command: str = ""
    docs: str = ""

    def __post_init__(self) -> None:
        object.__setattr__(self, "docs", self.docs or section_of(self.reason))

    def lines(self) -> Iterator[str]:
        """Yield the lines that describe this problem in the output of `edgekube status`."""
        yield f"{'FAIL' if self.fatal else 'WARN'} {self.reason}: {self.problem}"
        details = {
            "Cause:": self.cause,
            "Affects:": ", ".join(self.affects),
            "Fix:": self.fix,
            "": self.command,
            "Docs:": self.docs,
        }
        yield from (f"     {label:<8} {text}" for label, text in details.items() if text)


class Count(NamedTuple):
    """The number of ready nodes, workloads or pods, and their total number."""

    ready: int
    total: int


@dataclass(slots=True)
class StatusReport:
    """The results of the checks of this machine and of the cluster.

    Attributes:
        rows: The summary at the top of the output, by label.
        counts: The counts of "nodes", "workloads" and "volumes", if the user may read them.
        local_names: The names of this machine's "server" and "agent", whose problems are already listed.
        is_settled: False if some workloads are still starting, although no problem is known.
        is_cluster_unknown: True if the cluster should have been checked but could not be.
    """

    rows: dict[str, str] = field(default_factory=dict)
    counts: dict[str, Count] = field(default_factory=dict)
    problems: list[Problem] = field(default_factory=list)
    local_names: dict[str, str] = field(default_factory=dict)
    is_settled: bool = True
    is_cluster_unknown: bool = False

    def fail(self, reason: str, problem: str, *, fix: str, fatal: bool = True) -> None:
        """Add a problem to the report.

        Args:
            reason: A stable name in CamelCase, for programs.
            problem: A description of what is wrong.
            fix: Instructions for solving the problem.
            fatal: True for a failure, False for a warning.
        """
        self.problems.append(Problem(reason=reason, problem=problem, fix=fix, fatal=fatal))

    def add_reported(self, *reported: ReportedProblem) -> None:
        """Add problems that a server or an agent on this machine has reported."""
        self.problems += [
            Problem(reason=each.reason, problem=each.message, fix=each.remedy, command=each.command)
            for each in reported
        ]

    @property
    def exit_code(self) -> int:
        """The exit code of `edgekube status`, which is HEALTHY, UNHEALTHY or UNKNOWN.

        Warnings do not affect it.
        """
        if self.is_cluster_unknown:
            return UNKNOWN
        return UNHEALTHY if any(each.fatal for each in self.problems) else HEALTHY

    def as_json(self) -> str:
        """Return the status report in the form that `edgekube status -o json` prints."""
        counts = {name: count._asdict() for name, count in self.counts.items()}
        problems = [asdict(each) for each in self._failures_first()]
        return json.dumps(
            {"healthy": self.exit_code == HEALTHY, **counts, "summary": self.rows, "problems": problems},
            indent=2,
        )

    def as_text(self) -> str:
        """Format the status report as text: the summary, then the failures, then the warnings."""
        summary = "\n".join(f"{label + ':':<12} {value}" for label, value in self.rows.items())
        problems = ["\n".join(each.lines()) for each in self._failures_first()]
        verdict = (
            "Everything is all right."
            if self.is_settled
            else "No problems found, but some pods are not ready yet."
        )
        return escape_controls("\n\n".join(filter(None, (summary, *(problems or [verdict])))))

    def failures_as_text(self) -> str:
        """Return the complete lines that describe the failures, or "" if nothing has failed."""
        lines = (line for each in self.problems if each.fatal for line in each.lines())
        return escape_controls("".join(f"{line}\n" for line in lines))

    def _failures_first(self) -> list[Problem]:
        return sorted(self.problems, key=lambda each: not each.fatal)
