"""Define the report of `edgekube status` and format it as text or JSON."""

import json
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec

from edgekube.api.edge.problems import ListedProblem, ProblemList, shortened
from edgekube.cli.terminal import escape_controls
from edgekube.lib.clock import parse_time
from edgekube.lib.problems import Problem

HEALTHY = 0
UNHEALTHY = 3
"""The exit code if something has failed, as in `systemctl status`."""
UNKNOWN = 4
"""The exit code if the state could not be determined, as in `systemctl status`."""


def lines_of(problem: ListedProblem) -> Iterator[str]:
    """Yield the lines that describe a problem in the output of `edgekube status`."""
    yield f"{problem.label} {problem.reason}: {problem.summary.removesuffix('.')}{_since(problem.since)}."
    details = {
        "Cause:": problem.message,
        "Affects:": shortened(problem.affects),
        "Fix:": problem.remedy,
        "": problem.command,
        "Docs:": problem.docs,
    }
    yield from (f"     {label:<8} {text}" for label, text in details.items() if text)


def _since(timestamp: str) -> str:
    """Return " (since 21:42)" in local time. A time that is not from today includes the date."""
    seconds = parse_time(timestamp)
    # A server's clock can show any date, and Windows and 32-bit systems cannot format all of them.
    if not 0 < seconds < min(2 * time.time(), sys.maxsize):
        return ""
    then = time.localtime(seconds)
    pattern = "%H:%M" if then[:3] == time.localtime()[:3] else "%Y-%m-%d %H:%M"
    return f" (since {time.strftime(pattern, then)})"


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
    problems: list[ListedProblem] = field(default_factory=list)
    local_names: dict[str, str] = field(default_factory=dict)
    is_settled: bool = True
    is_cluster_unknown: bool = False

    def add(self, *problems: Problem) -> None:
        """Add problems that were found on this machine."""
        self.problems += map(ListedProblem.of, problems)

    @property
    def exit_code(self) -> int:
        """The exit code of `edgekube status`. Warnings and silenced problems do not affect it."""
        if self.is_cluster_unknown:
            return UNKNOWN
        if self._failures():
            return UNHEALTHY
        return HEALTHY if ProblemList(self.problems).is_complete else UNKNOWN

    def as_json(self) -> str:
        """Return the status report in the form that `edgekube status -o json` prints."""
        listed = ProblemList(self.problems)
        tree = {
            "healthy": self.exit_code == HEALTHY,
            **{name: count._asdict() for name, count in self.counts.items()},
            "summary": self.rows,
            "problems": listed.shown,
            "silenced": listed.silenced,
        }
        return json.dumps(msgspec.to_builtins(tree), indent=2)

    def as_text(self) -> str:
        """Format the status report as text: the summary, then the failures, then the warnings."""
        listed = ProblemList(self.problems)
        summary = "\n".join(f"{label + ':':<12} {value}" for label, value in self.rows.items())
        problems = ["\n".join(lines_of(each)) for each in listed.shown]
        if silenced := [f"{each.reason} ({each.subject})" for each in listed.silenced]:
            count = "1 problem is" if len(silenced) == 1 else f"{len(silenced)} problems are"
            problems.append(f"{count} silenced: {shortened(silenced)}.")
        verdict = (
            "Everything is all right."
            if self.is_settled
            else "No problems found, but some pods are not ready yet."
        )
        return escape_controls("\n\n".join(filter(None, (summary, *(problems or [verdict])))))

    def failures_as_text(self) -> str:
        """Return the complete lines that describe the failures, or "" if nothing has failed."""
        return escape_controls("".join(f"{line}\n" for each in self._failures() for line in lines_of(each)))

    def _failures(self) -> list[ListedProblem]:
        return [each for each in ProblemList(self.problems).shown if each.severity == "Critical"]
