"""Derives node conditions and events from the checks of the node's prerequisites.

The functions in this module do no I/O.
"""

from collections.abc import Iterator, Sequence

from edgekube.api.edge.node_conditions import CLOCK_UNSYNCHRONIZED, MEMORY_CGROUP_MISSING
from edgekube.api.types import core_v1
from edgekube.host.board.base import PreflightFailure

HEALTHY = {
    MEMORY_CGROUP_MISSING: ("MemoryCgroupAvailable", "memory limits are enforced"),
    CLOCK_UNSYNCHRONIZED: ("ClockPlausible", "no problem was detected with the system clock"),
}
"""The reason and message of each condition while it is false."""


def message_of(failure: PreflightFailure) -> str:
    """Describe a failed check of the node's prerequisites, and its remedy, in one line."""
    line = f'; {failure.file} needs the line "{failure.line}"' if failure.line else ""
    return f"{failure.problem}{line}; on the board: {failure.fix}"


def check_verdicts(failures: Sequence[PreflightFailure]) -> dict[str, tuple[bool, str, str]]:
    """Return the node conditions that report the checks of the node's prerequisites.

    The result maps each condition type to its (status, reason, message).
    """
    healthy = {kind: (False, *reason_and_message) for kind, reason_and_message in HEALTHY.items()}
    return healthy | {failure.condition: (True, failure.reason, message_of(failure)) for failure in failures}


def check_warnings(
    before: Sequence[core_v1.NodeCondition], after: Sequence[core_v1.NodeCondition]
) -> Iterator[tuple[str, str]]:
    """Yield an event's (reason, message) for each newly failed check of node prerequisites.

    Each check is reported as a node condition that is true while the check fails. A condition that stays true
    but has a new reason also produces an event.
    """
    known = {(condition.type, condition.reason) for condition in before}
    for condition in after:
        if (
            condition.type in HEALTHY
            and condition.status == "True"
            and (condition.type, condition.reason) not in known
        ):
            yield condition.type, condition.message


def memory_cgroup_problem(failures: Sequence[PreflightFailure]) -> str:
    """Return why memory limits cannot be enforced, or "" if they can."""
    return next(
        (message_of(failure) for failure in failures if failure.condition == MEMORY_CGROUP_MISSING), ""
    )
