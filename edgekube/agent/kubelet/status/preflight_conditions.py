"""Derives node conditions and events from the checks of the node's prerequisites.

The functions in this module do no I/O.
"""

from collections.abc import Iterator, Sequence

from edgekube.api.edge.node_conditions import (
    AGENT_PROBLEM_PREFIX,
    CLOCK_UNSYNCHRONIZED,
    MEMORY_CGROUP_MISSING,
)
from edgekube.api.types import core_v1
from edgekube.lib.problems import Problem

HEALTHY = {
    MEMORY_CGROUP_MISSING: ("MemoryCgroupAvailable", "memory limits are enforced"),
    CLOCK_UNSYNCHRONIZED: ("ClockPlausible", "no problem was detected with the system clock"),
}
"""The reason and message of each condition while it is false."""


def check_verdicts(failures: Sequence[Problem]) -> dict[str, tuple[bool, str, str]]:
    """Return the node conditions that report the checks of the node's prerequisites.

    The result maps each condition type to its (status, reason, message).
    """
    healthy = {kind: (False, *reason_and_message) for kind, reason_and_message in HEALTHY.items()}
    failed = {each.reason: (True, each.variant or each.reason, each.message) for each in failures}
    # A check that could not run has no condition of its own.
    return healthy | {
        kind if kind in HEALTHY else AGENT_PROBLEM_PREFIX + kind: failed[kind] for kind in failed
    }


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


def memory_cgroup_problem(failures: Sequence[Problem]) -> str:
    """Return why memory limits cannot be enforced, or "" if they can."""
    return next((failure.message for failure in failures if failure.reason == MEMORY_CGROUP_MISSING), "")
