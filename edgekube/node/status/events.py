"""Events about the node: changed conditions, start and reboot (kubelet's nodestatus/setters.go). Pure."""

from collections.abc import Iterator, Sequence

from edgekube.api.types import core_v1

CONDITION_REASONS = {
    "MemoryPressure": {"True": "NodeHasInsufficientMemory", "False": "NodeHasSufficientMemory"},
    "DiskPressure": {"True": "NodeHasDiskPressure", "False": "NodeHasNoDiskPressure"},
    "PIDPressure": {"True": "NodeHasInsufficientPID", "False": "NodeHasSufficientPID"},
    "Ready": {"True": "NodeReady", "False": "NodeNotReady"},
}
"""Condition → status → reason of the event."""
REBOOTED = "Rebooted"
EventReasonAndMessage = tuple[str, str]
"""Reason and message."""


def condition_events(
    name: str, before: Sequence[core_v1.NodeCondition], after: Sequence[core_v1.NodeCondition]
) -> Iterator[EventReasonAndMessage]:
    """Yield an event for each condition that changed."""
    old = {condition.type: condition.status for condition in before}
    for condition in after:
        reason = CONDITION_REASONS.get(condition.type, {}).get(condition.status)
        if reason is not None and old.get(condition.type) != condition.status:
            yield reason, f"Node {name} status is now: {reason}"


def startup_events(name: str, boot: str, last_boot: str) -> Iterator[EventReasonAndMessage]:
    """Yield the events of an agent's start; `known` is the node as last reported."""
    yield "Starting", "Starting kubelet."
    if last_boot and last_boot != boot:
        yield REBOOTED, f"Node {name} has been rebooted, boot id: {boot}"
