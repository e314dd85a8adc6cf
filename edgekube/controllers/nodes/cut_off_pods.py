"""The conditions of pods that stay on a board that is away, and their way back. Pure."""

from typing import NamedTuple

from edgekube.api.edge.offline_pods import cut_off_reason
from edgekube.api.edge.offline_policy import CUT_OFF, PINNED, REPLACEABLE, RETURNED, RETURNING
from edgekube.api.types import core_v1
from edgekube.controllers.pods import ready_since

START_SECONDS = 300.0
"""How long a pod that is back may take to be ready before it is a pod like any other."""
PREFERRED_SECONDS = 60.0
"""How long its ReplicaSet then prefers it to its copy."""
MESSAGES = {
    REPLACEABLE: "The node is away; the pod may still run there.",
    PINNED: "The node is away; the pod may still run there, and can run nowhere else.",
    RETURNING: "The node is back.",
    RETURNED: "The node is back and the pod is ready.",
}


class Plan(NamedTuple):
    """The reason that the condition is to have ("": no condition), and the seconds until the next look."""

    reason: str
    requeue_after: float | None = None


def plan_return(pod: core_v1.Pod, seconds: float) -> Plan:
    """Return the next CutOff reason of a pod whose node is Ready again. `seconds` is the age of the current reason."""
    reason = cut_off_reason(pod)
    if reason in {REPLACEABLE, PINNED}:
        return Plan(RETURNING)
    if reason == RETURNING and ready_since(pod) is not None:
        return Plan(RETURNED)
    limit = START_SECONDS if reason == RETURNING else PREFERRED_SECONDS
    return Plan("") if seconds >= limit else Plan(reason, max(limit - seconds, 1.0))


def conditions_with(pod: core_v1.Pod, reason: str, *, now: str) -> tuple[core_v1.PodCondition, ...]:
    """Return the pod's conditions with a CutOff condition that has this reason, or without one if `reason` is empty."""
    found = [each for each in pod.status.conditions if each.type != CUT_OFF]
    if reason:
        found.append(
            core_v1.PodCondition(
                type=CUT_OFF,
                status=str(reason in {REPLACEABLE, PINNED}),
                reason=reason,
                message=MESSAGES[reason],
                last_transition_time=now,
            )
        )
    return tuple(found)
