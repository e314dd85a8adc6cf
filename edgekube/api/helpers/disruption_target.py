"""Builds the DisruptionTarget pod condition (KEP-3329).

Jobs use this condition to distinguish a disruption from a failure of the pod.
"""

from typing import Any

from edgekube.api.types import core_v1
from edgekube.lib.clock import format_time


def disruption_status(pod: core_v1.Pod, reason: str, *, message: str, now: float) -> dict[str, Any]:
    """Build a pod status that sets the DisruptionTarget condition in a strategic merge patch.

    Args:
        pod: The pod that is being disrupted.
        reason: The machine-readable reason of the condition.
        message: The explanation for users.
        now: The current Unix time, in seconds.
    """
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
