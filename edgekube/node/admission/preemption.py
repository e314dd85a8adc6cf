"""
Preemption on a full node for critical pods (kubelet's preemption/preemption.go). Pure.

Static pods, and pods scheduled with an outdated view, may find the node full. A critical pod then replaces
others: as few and as unimportant ones as possible.
"""

from collections.abc import Iterable, Mapping, Sequence

from edgekube.api.types import core_v1
from edgekube.node.admission.checks import NodeSnapshot, rejection, shortages, unit_of
from edgekube.node.common.pod_priority import is_critical, priority_of
from edgekube.node.common.pod_spec import qos_class
from edgekube.node.pod.state import TerminationReason

PREEMPTED = TerminationReason(
    reason="Preempting", message="Preempted in order to admit critical pod", disrupted=True
)
CLASSES = ("Guaranteed", "Burstable", "BestEffort")
"""A class loses pods only for what the later ones cannot give."""
Amounts = Mapping[str, int]


def make_room(pod: core_v1.Pod, place: NodeSnapshot) -> Sequence[core_v1.Pod] | TerminationReason:
    """Return the pods to evict for a critical pod, or why eviction does not help."""
    missing = {name: asked + used - have for name, (asked, used, have) in shortages(pod, place).items()}
    weaker = [other for other in place.pods if _yields(other, pod)]
    lacking = _less(missing, weaker, place)
    if lacking:
        listed = "".join(f"(res: {name}, q: {amount // unit_of(name)}), " for name, amount in lacking.items())
        return rejection(
            "UnexpectedAdmissionError",
            "Unexpected error while attempting to recover from admission failure: preemption: error finding a set of "
            f"pods to preempt: no set of running pods found to reclaim resources: [{listed}]",
        )
    chosen: list[core_v1.Pod] = []
    for quality in CLASSES:
        rest = [other for other in weaker if CLASSES.index(qos_class(other)) > CLASSES.index(quality)]
        own = [other for other in weaker if qos_class(other) == quality]
        chosen += _nearest(own, _less(missing, [*rest, *chosen], place), place)
    return chosen


def _yields(other: core_v1.Pod, pod: core_v1.Pod) -> bool:
    return (is_critical(pod) and not is_critical(other)) or priority_of(pod) > priority_of(other)


def _gives(pod: core_v1.Pod, place: NodeSnapshot) -> Amounts:
    return {"pods": 1000, **place.requests.of(pod)}


def _less(missing: Amounts, pods: Iterable[core_v1.Pod], place: NodeSnapshot) -> dict[str, int]:
    """Return what is still missing once these pods are gone."""
    left = dict(missing)
    for pod in pods:
        for name, amount in _gives(pod, place).items():
            if name in left:
                left[name] -= amount
    return {name: amount for name, amount in left.items() if amount > 0}


def _nearest(pods: Sequence[core_v1.Pod], missing: Amounts, place: NodeSnapshot) -> list[core_v1.Pod]:
    """Return pods that give what is missing: always the one that leaves least of it, of like ones the smaller."""
    left = dict(missing)
    free = list(pods)
    chosen = []

    def distance(pod: core_v1.Pod) -> tuple[float, int]:
        gives = _gives(pod, place)
        gaps = (max(0.0, (amount - gives.get(name, 0)) / amount) for name, amount in left.items())
        return sum(gap * gap for gap in gaps), gives.get("memory", 0)

    while left and free:
        best = min(free, key=distance)
        free.remove(best)
        chosen.append(best)
        left = _less(left, [best], place)
    return chosen
