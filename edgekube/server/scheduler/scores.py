"""Define the score plugins that rank the feasible nodes for a pod.

A PreScore takes a pod and a snapshot. It returns a function that scores a node, or None if the pod does not
use the feature. Scores either range from 0 to 100 or are normalized across the nodes afterward.
"""

from collections.abc import Callable, Mapping
from types import MappingProxyType

from edgekube.api.helpers.node_affinity import matches_term
from edgekube.api.helpers.taints import PREFER_NO_SCHEDULE, tolerates
from edgekube.lib.oci.reference import parse_reference
from edgekube.server.scheduler.node_info import NodeInfo, PodInfo, Snapshot

NodeScore = Callable[[NodeInfo], float]
PreScore = Callable[[PodInfo, Snapshot], NodeScore | None]
MAX_NODE_SCORE = 100.0
_MIB = 1024**2
_MIN_IMAGE_BYTES = 23 * _MIB
"""Images smaller than this in total do not raise a node's score, as in kube-scheduler."""
_MAX_IMAGE_BYTES = 1000 * _MIB
"""The image size per container at which a node gets the maximum score, as in kube-scheduler."""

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
"""The points that are subtracted from a node's score for each condition that is true."""


def least_allocated(pod: PodInfo, _: Snapshot) -> NodeScore:
    """Prefer nodes with the most CPU and memory left."""
    cpu, memory = pod.score_requests

    def measure(node: NodeInfo) -> float:
        return (
            _free_percent(node, "cpu", node.score_requests[0] + cpu)
            + _free_percent(node, "memory", node.score_requests[1] + memory)
        ) / 2

    return measure


def balanced_allocation(pod: PodInfo, _: Snapshot) -> NodeScore:
    """Prefer nodes whose CPU and memory would be used in similar proportions."""
    cpu, memory = pod.score_requests

    def measure(node: NodeInfo) -> float:
        used = (
            MAX_NODE_SCORE - _free_percent(node, "cpu", node.score_requests[0] + cpu),
            MAX_NODE_SCORE - _free_percent(node, "memory", node.score_requests[1] + memory),
        )
        return MAX_NODE_SCORE - abs(used[0] - used[1]) / 2

    return measure


def taint_toleration(pod: PodInfo, _: Snapshot) -> NodeScore:
    """Score a node by its number of untolerated PreferNoSchedule taints. Lower is better."""
    tolerations = pod.pod.spec.tolerations

    def measure(node: NodeInfo) -> float:
        return sum(
            taint.effect == PREFER_NO_SCHEDULE and not any(tolerates(t, taint) for t in tolerations)
            for taint in node.node.spec.taints
        )

    return measure


def node_affinity(pod: PodInfo, _: Snapshot) -> NodeScore | None:
    """Score a node by summing the weights of the preferred node affinity terms it matches."""
    affinity = pod.pod.spec.affinity.node_affinity if pod.pod.spec.affinity else None
    terms = affinity.preferred_during_scheduling_ignored_during_execution if affinity else ()
    if not terms:
        return None
    return lambda node: sum(
        term.weight for term in terms if matches_term(term.preference, node.name, node.labels)
    )


def image_locality(pod: PodInfo, snapshot: Snapshot) -> NodeScore | None:
    """Prefer nodes that already have the pod's images.

    On a slow connection, pulling images is the longest part of starting a pod.
    """
    # Nodes report full names, such as docker.io/library/nginx:latest.
    names = [parse_reference(container.image).exact for container in pod.pod.spec.containers]
    total = max(len(snapshot.nodes), 1)
    spread = {name: count / total for name in names if (count := snapshot.images.get(name))}
    if not spread:
        return None
    floor = _MIN_IMAGE_BYTES
    ceiling = _MAX_IMAGE_BYTES * max(len(names), 1)

    def measure(node: NodeInfo) -> float:
        size = sum(node.images.get(name, 0) * share for name, share in spread.items())
        return MAX_NODE_SCORE * (min(max(size, floor), ceiling) - floor) / (ceiling - floor)

    return measure


def board_health(_pod: PodInfo, _: Snapshot) -> NodeScore:
    """Prefer nodes whose conditions report no problems.

    The conditions cover temperature, voltage, the disk, Wi-Fi and resource pressure.
    """

    def measure(node: NodeInfo) -> float:
        penalty = sum(
            CONDITION_PENALTIES.get(c.type, 0.0) for c in node.node.status.conditions if c.status == "True"
        )
        return max(0.0, MAX_NODE_SCORE - penalty)

    return measure


def _free_percent(node: NodeInfo, resource: str, used: int) -> float:
    capacity = node.allocatable.get(resource, 0)
    return MAX_NODE_SCORE * (capacity - used) / capacity if 0 < used <= capacity else 0.0
