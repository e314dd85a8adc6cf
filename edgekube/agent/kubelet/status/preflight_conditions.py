"""Derives node conditions from the checks of the node's prerequisites.

The functions in this module do no I/O.
"""

from collections.abc import Sequence

from edgekube.api.edge.node_conditions import (
    AGENT_PROBLEM_PREFIX,
    CLOCK_UNSYNCHRONIZED,
    MEMORY_CGROUP_MISSING,
)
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


def memory_cgroup_problem(failures: Sequence[Problem]) -> str:
    """Return why memory limits cannot be enforced, or "" if they can."""
    return next((failure.message for failure in failures if failure.reason == MEMORY_CGROUP_MISSING), "")
