"""Computes edgekube's NodeOffline condition, which marks pods that remain on an offline node.

When the node reconnects, the condition's reason becomes `RETURNING`, and then `RETURNED` once the pod is
ready. The condition is removed `PREFERRED_SECONDS` after that. It is also removed if the pod does not become
ready within `READY_TIMEOUT_SECONDS`. The functions in this module do no I/O.
"""

from typing import NamedTuple

from edgekube.api.edge.offline_pods import offline_reason
from edgekube.api.edge.offline_policy import NODE_OFFLINE, PINNED, REPLACEABLE, RETURNED, RETURNING
from edgekube.api.types import core_v1
from edgekube.server.controllers.pods import ready_since

READY_TIMEOUT_SECONDS = 300.0
"""The time a pod has to become ready after its node reconnects, before it is treated as a normal pod."""
PREFERRED_SECONDS = 60.0
"""The time for which a ReplicaSet prefers a returned, ready pod to its replacement."""
MESSAGES = {
    REPLACEABLE: "The node is offline. The pod may still be running there.",
    PINNED: "The node is offline. The pod may still be running there and cannot run on another node.",
    RETURNING: "The node is online again.",
    RETURNED: "The node is online again and the pod is ready.",
}


class Plan(NamedTuple):
    """The next state of the NodeOffline condition, which marks a pod whose node was offline.

    `reason` is the condition's new reason, or "" to remove the condition. `requeue_after` is the seconds
    until the next check, or None if no check is needed.
    """

    reason: str
    requeue_after: float | None = None


def plan_return(pod: core_v1.Pod, seconds: float) -> Plan:
    """Decide how a pod's NodeOffline condition changes after its offline node is Ready again.

    Args:
        pod: A pod that has the NodeOffline condition, because it was kept while its node was offline.
        seconds: How long the condition has had its current reason.
    """
    reason = offline_reason(pod)
    if reason in {REPLACEABLE, PINNED}:
        return Plan(RETURNING)
    if reason == RETURNING and ready_since(pod) is not None:
        return Plan(RETURNED)
    limit = READY_TIMEOUT_SECONDS if reason == RETURNING else PREFERRED_SECONDS
    return Plan("") if seconds >= limit else Plan(reason, max(limit - seconds, 1.0))


def conditions_with(pod: core_v1.Pod, reason: str, *, now: str) -> tuple[core_v1.PodCondition, ...]:
    """Return a pod's conditions with the NodeOffline condition set or removed.

    NodeOffline is edgekube's condition for a pod that remains on an offline node.

    Args:
        pod: The pod.
        reason: The reason for the NodeOffline condition, or "" to remove the condition.
        now: The current time in RFC 3339 format.
    """
    conditions = [condition for condition in pod.status.conditions if condition.type != NODE_OFFLINE]
    if reason:
        conditions.append(
            core_v1.PodCondition(
                type=NODE_OFFLINE,
                status=str(reason in {REPLACEABLE, PINNED}),
                reason=reason,
                message=MESSAGES[reason],
                last_transition_time=now,
            )
        )
    return tuple(conditions)
