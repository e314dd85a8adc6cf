"""The pod condition DisruptionTarget (KEP-3329), by which Jobs tell a disruption from a failure."""

from typing import Any

from edgekube.api.types import core_v1
from edgekube.lib.clock import format_time


def disruption_status(pod: core_v1.Pod, reason: str, *, message: str, now: float) -> dict[str, Any]:
    """Return the status that sets the condition, for a strategic merge patch."""
    generation = pod.metadata.generation
    condition = {
        "type": "DisruptionTarget",
        "status": "True",
        "reason": reason,
        "message": message,
        "lastTransitionTime": format_time(now),
        "observedGeneration": generation,
    }
    return {"conditions": [condition], "observedGeneration": generation}
