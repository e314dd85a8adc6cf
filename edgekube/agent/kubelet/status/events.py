"""Builds the node events for condition changes, agent startup and reboots.

The events match the kubelet's nodestatus/setters.go. The functions in this module do no I/O.
"""

from collections.abc import Iterator, Sequence

from edgekube.api.types import core_v1

CONDITION_REASONS = {
    "MemoryPressure": {"True": "NodeHasInsufficientMemory", "False": "NodeHasSufficientMemory"},
    "DiskPressure": {"True": "NodeHasDiskPressure", "False": "NodeHasNoDiskPressure"},
    "PIDPressure": {"True": "NodeHasInsufficientPID", "False": "NodeHasSufficientPID"},
    "Ready": {"True": "NodeReady", "False": "NodeNotReady"},
}
"""The event reason for each condition type and status."""
STARTING = ("Starting", "Starting kubelet.")
REBOOTED = "Rebooted"
EventReasonAndMessage = tuple[str, str]
"""The reason and the message of an event."""


def condition_events(
    name: str, before: Sequence[core_v1.NodeCondition], after: Sequence[core_v1.NodeCondition]
) -> Iterator[EventReasonAndMessage]:
    """Yield an event for each node condition whose status changed.

    Args:
        name: The name of the node.
        before: The previous conditions.
        after: The current conditions.
    """
    old = {condition.type: condition.status for condition in before}
    for condition in after:
        reason = CONDITION_REASONS.get(condition.type, {}).get(condition.status)
        if reason is not None and old.get(condition.type) != condition.status:
            yield reason, f"Node {name} status is now: {reason}"
