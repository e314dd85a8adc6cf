"""Selects pods to preempt when a critical pod does not fit (kubelet's preemption/preemption.go).

The node may be too full for a static pod, or for a pod that was scheduled with outdated information. If that
pod is critical, it preempts as few pods as possible, and prefers the least important pods.

The functions in this module do no I/O.
"""

from collections.abc import Iterable, Mapping, Sequence

from edgekube.agent.kubelet.admission.checks import NodeSnapshot, rejection, shortages, unit_of
from edgekube.agent.kubelet.common.pod_priority import is_critical, priority_of
from edgekube.agent.kubelet.common.pod_spec import qos_class
from edgekube.agent.kubelet.pod.state import TerminationReason
from edgekube.api.types import core_v1

PREEMPTED = TerminationReason(
    reason="Preempting", message="Preempted in order to admit critical pod", disrupted=True
)
QOS_CLASSES = ("Guaranteed", "Burstable", "BestEffort")
"""The QoS classes. Pods of a class are preempted only if the later classes cannot free enough."""
Amounts = Mapping[str, int]


def select_victims(pod: core_v1.Pod, node: NodeSnapshot) -> Sequence[core_v1.Pod] | TerminationReason:
    """Return the pods to preempt for a critical pod, or a rejection if preemption cannot free enough."""
    missing = {
        name: requested + used - allocatable
        for name, (requested, used, allocatable) in shortages(pod, node).items()
    }
    preemptable = [other for other in node.pods if _is_preemptable_by(other, pod)]
    lacking = _still_missing(missing, preemptable, node)
    if lacking:
        listed = "".join(f"(res: {name}, q: {amount // unit_of(name)}), " for name, amount in lacking.items())
        return rejection(
            "UnexpectedAdmissionError",
            "Unexpected error while attempting to recover from admission failure: "
            "preemption: error finding a set of "
            f"pods to preempt: no set of running pods found to reclaim resources: [{listed}]",
        )
    chosen: list[core_v1.Pod] = []
    for qos in QOS_CLASSES:
        lower_class_pods = [
            other for other in preemptable if QOS_CLASSES.index(qos_class(other)) > QOS_CLASSES.index(qos)
        ]
        class_pods = [other for other in preemptable if qos_class(other) == qos]
        chosen += _closest_matches(
            class_pods, _still_missing(missing, [*lower_class_pods, *chosen], node), node
        )
    return chosen


def _is_preemptable_by(other: core_v1.Pod, pod: core_v1.Pod) -> bool:
    return (is_critical(pod) and not is_critical(other)) or priority_of(pod) > priority_of(other)


def _freed_by(pod: core_v1.Pod, node: NodeSnapshot) -> Amounts:
    return {"pods": 1000, **node.requests.of(pod)}


def _still_missing(missing: Amounts, pods: Iterable[core_v1.Pod], node: NodeSnapshot) -> dict[str, int]:
    """Return the resources that would still be missing after preempting these pods."""
    remaining = dict(missing)
    for pod in pods:
        for name, amount in _freed_by(pod, node).items():
            if name in remaining:
                remaining[name] -= amount
    return {name: amount for name, amount in remaining.items() if amount > 0}


def _closest_matches(pods: Sequence[core_v1.Pod], missing: Amounts, node: NodeSnapshot) -> list[core_v1.Pod]:
    """Choose pods to preempt until they free all of the `missing` resources.

    Each round picks the pod whose removal leaves the smallest shortfall. On a tie, the pod with the smaller
    memory request is picked.
    """
    remaining = dict(missing)
    candidates = list(pods)
    chosen = []

    def distance(pod: core_v1.Pod) -> tuple[float, int]:
        freed = _freed_by(pod, node)
        gaps = (max(0.0, (amount - freed.get(name, 0)) / amount) for name, amount in remaining.items())
        return sum(gap * gap for gap in gaps), freed.get("memory", 0)

    while remaining and candidates:
        best = min(candidates, key=distance)
        candidates.remove(best)
        chosen.append(best)
        remaining = _still_missing(remaining, [best], node)
    return chosen
