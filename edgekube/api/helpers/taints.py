"""Well-known taints, and the matching of taints with tolerations (core/v1)."""

from collections.abc import Iterable

from edgekube.api.types.core_v1 import Taint, Toleration

NOT_READY = "node.kubernetes.io/not-ready"
UNREACHABLE = "node.kubernetes.io/unreachable"
UNSCHEDULABLE = "node.kubernetes.io/unschedulable"
OUT_OF_SERVICE = "node.kubernetes.io/out-of-service"
"""The taint by which an administrator confirms that a node is powered off and runs nothing."""
NO_SCHEDULE = "NoSchedule"
PREFER_NO_SCHEDULE = "PreferNoSchedule"
NO_EXECUTE = "NoExecute"

TO_BE_DELETED = "ToBeDeletedByClusterAutoscaler"
"""The taint of a node that an autoscaler is about to remove."""


def tolerates(toleration: Toleration, taint: Taint) -> bool:
    """Return whether a toleration matches a taint.

    A toleration with an empty key and the Exists operator matches every key.
    """
    if toleration.effect and toleration.effect != taint.effect:
        return False
    if toleration.key and toleration.key != taint.key:
        return False
    if toleration.operator == "Exists":
        return True
    return bool(toleration.key) and toleration.operator in {"", "Equal"} and toleration.value == taint.value


def find_untolerated_taint(
    taints: Iterable[Taint], tolerations: Iterable[Toleration], effects: Iterable[str]
) -> Taint | None:
    """Return the first taint that no toleration matches, or None if all are tolerated.

    Args:
        taints: The taints to check.
        tolerations: The tolerations of the pod.
        effects: The taint effects to consider, such as NoSchedule. Other taints are ignored.
    """
    for taint in taints:
        if taint.effect in effects and not any(tolerates(toleration, taint) for toleration in tolerations):
            return taint
    return None
