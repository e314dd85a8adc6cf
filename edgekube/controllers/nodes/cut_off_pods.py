"""The conditions of pods that stay on a board that is away, and their way back. Pure."""

from typing import NamedTuple

from msgspec.structs import replace

from edgekube.api.cut_off import CUT_OFF, PINNED, REPLACEABLE, RETURNED, RETURNING
from edgekube.api.types import core_v1
from edgekube.control.cut_off import cut_off_reason
from edgekube.controllers.pods import ready_since

NODE_LOST = "NodeLost"
REPORT_SECONDS = 10.0
"""Until a board that is back has said how its pods are: it may have booted meanwhile."""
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
    """Plan for a pod whose node is back, and whose condition has had its reason for `seconds`."""
    reason = cut_off_reason(pod)
    if reason in {REPLACEABLE, PINNED}:
        return Plan(RETURNING)
    limit, following = PREFERRED_SECONDS, ""
    if reason == RETURNING:
        limit, following = (START_SECONDS, "") if ready_since(pod) is None else (REPORT_SECONDS, RETURNED)
    return Plan(following) if seconds >= limit else Plan(reason, max(limit - seconds, 1.0))


def conditions_with(pod: core_v1.Pod, reason: str, *, now: str) -> tuple[core_v1.PodCondition, ...]:
    """Return the pod's conditions for a reason. Ready is taken away and given back: a node repeats no report."""
    is_away, found = reason in {REPLACEABLE, PINNED}, []
    for each in pod.status.conditions:
        if each.type == "Ready" and is_away and each.status == "True":
            found.append(replace(each, status="False", reason=NODE_LOST))
        elif each.type == "Ready" and not is_away and each.reason == NODE_LOST:
            found.append(replace(each, status="True", reason=""))
        elif each.type != CUT_OFF:
            found.append(each)
    if reason:
        found.append(
            core_v1.PodCondition(
                type=CUT_OFF,
                status=str(is_away),
                reason=reason,
                message=MESSAGES[reason],
                last_transition_time=now,
            )
        )
    return tuple(found)
