"""
Score plug-ins: which feasible node is best.

A PreScore is a function of pod and snapshot. It returns a function that scores a node, or None when the pod
does not use the feature. Scores are 0…100, or are normalised over the nodes afterwards.
"""

from collections.abc import Callable, Mapping
from types import MappingProxyType

from edgekube.api.helpers.node_affinity import matches_term
from edgekube.api.helpers.taints import PREFER_NO_SCHEDULE, tolerates
from edgekube.scheduler.node_info import NodeInfo, PodInfo, Snapshot

NodeScore = Callable[[NodeInfo], float]
PreScore = Callable[[PodInfo, Snapshot], NodeScore | None]
MAX_NODE_SCORE = 100.0
_MIB = 1024**2
_SMALL = 23 * _MIB
_LARGE = 1000 * _MIB
"""Bytes of images below and above which more makes no difference (kube-scheduler's figures)."""

CONDITION_PENALTIES: Mapping[str, float] = MappingProxyType(
    {
        "UnderVoltage": 60.0,
        "Throttled": 40.0,
        "HighTemperature": 30.0,
        "MemoryPressure": 60.0,
        "DiskPressure": 60.0,
        "PIDPressure": 60.0,
        "FlashWorn": 50.0,
        "DiskErrors": 80.0,
        "SlowDisk": 20.0,
        "WeakWifi": 20.0,
    }
)
"""Points that a true node condition takes off the score."""


def least_allocated(pod: PodInfo, _: Snapshot) -> NodeScore:
    """Prefer nodes with the most CPU and memory left."""
    cpu, memory = pod.score_requests

    def measure(node: NodeInfo) -> float:
        return (
            _left(node, "cpu", node.score_requests[0] + cpu)
            + _left(node, "memory", node.score_requests[1] + memory)
        ) / 2

    return measure


def balanced_allocation(pod: PodInfo, _: Snapshot) -> NodeScore:
    """Prefer nodes with similar shares of CPU and memory in use."""
    cpu, memory = pod.score_requests

    def measure(node: NodeInfo) -> float:
        used = (
            MAX_NODE_SCORE - _left(node, "cpu", node.score_requests[0] + cpu),
            MAX_NODE_SCORE - _left(node, "memory", node.score_requests[1] + memory),
        )
        return MAX_NODE_SCORE - abs(used[0] - used[1]) / 2

    return measure


def taint_toleration(pod: PodInfo, _: Snapshot) -> NodeScore:
    """Count PreferNoSchedule taints the pod does not tolerate."""
    tolerations = pod.pod.spec.tolerations

    def measure(node: NodeInfo) -> float:
        return sum(
            taint.effect == PREFER_NO_SCHEDULE and not any(tolerates(t, taint) for t in tolerations)
            for taint in node.node.spec.taints
        )

    return measure


def node_affinity(pod: PodInfo, _: Snapshot) -> NodeScore | None:
    """Add up the weights of the preferred node affinity terms that hold."""
    affinity = pod.pod.spec.affinity.node_affinity if pod.pod.spec.affinity else None
    terms = affinity.preferred_during_scheduling_ignored_during_execution if affinity else ()
    if not terms:
        return None
    return lambda node: sum(
        term.weight for term in terms if matches_term(term.preference, node.name, node.labels)
    )


def image_locality(pod: PodInfo, snapshot: Snapshot) -> NodeScore | None:
    """Prefer nodes that already have the pod's images: pulls over slow links take the longest part of a start."""
    names = [_full(container.image) for container in pod.pod.spec.containers]
    total = max(len(snapshot.nodes), 1)
    spread = {name: count / total for name in names if (count := snapshot.images.get(name))}
    if not spread:
        return None
    floor = _SMALL
    ceiling = _LARGE * max(len(names), 1)

    def measure(node: NodeInfo) -> float:
        size = sum(node.images.get(name, 0) * share for name, share in spread.items())
        return MAX_NODE_SCORE * (min(max(size, floor), ceiling) - floor) / (ceiling - floor)

    return measure


def board_health(_pod: PodInfo, _: Snapshot) -> NodeScore:
    """Prefer boards without thermal, voltage or pressure conditions."""

    def measure(node: NodeInfo) -> float:
        bad = sum(
            CONDITION_PENALTIES.get(c.type, 0.0) for c in node.node.status.conditions if c.status == "True"
        )
        return max(0.0, MAX_NODE_SCORE - bad)

    return measure


def _left(node: NodeInfo, resource: str, used: int) -> float:
    capacity = node.allocatable.get(resource, 0)
    return MAX_NODE_SCORE * (capacity - used) / capacity if 0 < used <= capacity else 0.0


def _full(image: str) -> str:
    """Return the image name with the tag that is meant when none is written."""
    return image if "@" in image or ":" in image.rsplit("/", 1)[-1] else f"{image}:latest"
