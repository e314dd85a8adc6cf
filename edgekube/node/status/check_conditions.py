"""Node conditions and events from the board's checks. Pure."""

from collections.abc import Iterator, Sequence

from edgekube.api.edge.node_conditions import CLOCK_UNSYNCHRONIZED, MEMORY_CGROUP_MISSING
from edgekube.api.types import core_v1
from edgekube.board.base import PreflightFailure

HEALTHY = {
    MEMORY_CGROUP_MISSING: ("MemoryCgroupAvailable", "memory limits are enforced"),
    CLOCK_UNSYNCHRONIZED: ("ClockPlausible", "no problem with the clock"),
}
"""Condition → reason and message while it is false."""


def message_of(failure: PreflightFailure) -> str:
    """Return problem and remedy in one line."""
    line = f'; {failure.file} needs the line "{failure.line}"' if failure.line else ""
    return f"{failure.problem}{line}; on the board: {failure.fix}"


def check_verdicts(failures: Sequence[PreflightFailure]) -> dict[str, tuple[bool, str, str]]:
    """Return condition → status, reason and message."""
    healthy = {kind: (False, *words) for kind, words in HEALTHY.items()}
    return healthy | {failure.condition: (True, failure.reason, message_of(failure)) for failure in failures}


def check_warnings(
    before: Sequence[core_v1.NodeCondition], after: Sequence[core_v1.NodeCondition]
) -> Iterator[tuple[str, str]]:
    """Yield reason and message of an event for each of these conditions that became true, or true for another reason."""
    known = {(each.type, each.reason) for each in before}
    for each in after:
        if each.type in HEALTHY and each.status == "True" and (each.type, each.reason) not in known:
            yield each.type, each.message


def memory_cgroup_problem(failures: Sequence[PreflightFailure]) -> str:
    """Return why memory limits cannot be set; "" if they can."""
    return next((message_of(each) for each in failures if each.condition == MEMORY_CGROUP_MISSING), "")
