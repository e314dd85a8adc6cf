"""Define the filter plugins that decide which nodes are feasible for a pod.

A PreFilter takes a pod and a snapshot. It returns a NodeFilter to run on every node, None if the pod does not
use the feature, or PreFilterRejected if no node is feasible. A NodeFilter returns its reasons for rejecting a
node, worded as in kube-scheduler.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Self

from edgekube.api.edge.node_conditions import has_memory_limit, lacks_memory_cgroup
from edgekube.api.helpers.node_affinity import has_required_nodes, matches_node
from edgekube.api.helpers.node_features import RESTART_ALL_CONTAINERS, restarts_all_containers
from edgekube.api.helpers.taints import (
    NO_EXECUTE,
    NO_SCHEDULE,
    UNSCHEDULABLE,
    find_untolerated_taint,
    tolerates,
)
from edgekube.api.types import core_v1
from edgekube.server.scheduler.node_info import NodeInfo, PodInfo, Snapshot

NodeFilter = Callable[[NodeInfo], Sequence[str]]


class Reason(str):  # noqa: SLOT000 - a subclass of str cannot have slots for attributes
    """The text with which a filter rejects a node, together with its `cause` in the problem catalog.

    A filter omits the cause if the node does not suit the pod at all, because that rarely explains a failure.
    """

    cause: str

    def __new__(cls, text: str, cause: str = "") -> Self:
        """Create a reason that is equal to `text`."""
        reason = super().__new__(cls, text)
        reason.cause = cause
        return reason


class UnschedulableAndUnresolvable(Reason):
    """A reason for rejecting a node that would still apply if pods were preempted."""


@dataclass(frozen=True, slots=True)
class PreFilterRejected:
    """A PreFilter result that means that no node is feasible, even with preemption."""

    reason: str
    cause: str = ""


PreFilter = Callable[[PodInfo, Snapshot], NodeFilter | PreFilterRejected | None]
FITS: Sequence[str] = ()
"""The result of a NodeFilter that accepts the node."""
_SHORTAGES = {"cpu": "InsufficientCPU", "ephemeral-storage": "InsufficientStorage"}


def node_unschedulable(pod: PodInfo, _: Snapshot) -> NodeFilter | None:
    """Reject cordoned nodes."""
    taint = core_v1.Taint(key=UNSCHEDULABLE, effect=NO_SCHEDULE)
    if any(tolerates(toleration, taint) for toleration in pod.pod.spec.tolerations):
        return None
    return lambda node: ("node(s) were unschedulable",) if node.node.spec.unschedulable else FITS


def node_name(pod: PodInfo, _: Snapshot) -> NodeFilter | None:
    """Accept only the node named in the pod's `spec.nodeName`."""
    requested_node = pod.pod.spec.node_name
    if not requested_node:
        return None
    return lambda node: (
        FITS if node.name == requested_node else ("node(s) didn't match the requested node name",)
    )


def taint_toleration(pod: PodInfo, _: Snapshot) -> NodeFilter:
    """Reject nodes with taints the pod does not tolerate."""
    tolerations = pod.pod.spec.tolerations

    def check(node: NodeInfo) -> Sequence[str]:
        taints = node.node.spec.taints
        if not taints:
            return FITS
        taint = find_untolerated_taint(taints, tolerations, (NO_SCHEDULE, NO_EXECUTE))
        return FITS if taint is None else (f"node(s) had untolerated taint {{{taint.key}: {taint.value}}}",)

    return check


def node_affinity(pod: PodInfo, _: Snapshot) -> NodeFilter | None:
    """Accept only nodes that match nodeSelector and required node affinity."""
    if not has_required_nodes(pod.pod.spec):
        return None
    reasons = ("node(s) didn't match Pod's node affinity/selector",)
    return lambda node: FITS if matches_node(pod.pod.spec, node.name, node.labels) else reasons


def declared_features(pod: PodInfo, _: Snapshot) -> NodeFilter | None:
    """Reject nodes whose agent does not declare the features that the pod requires."""
    if not restarts_all_containers(pod.pod.spec):
        return None
    reasons = (Reason("node(s) didn't match Pod's required features", "AgentTooOld"),)
    return lambda node: FITS if RESTART_ALL_CONTAINERS in node.node.status.declared_features else reasons


def memory_cgroup(pod: PodInfo, _: Snapshot) -> NodeFilter | None:
    """Keep pods with a memory limit off nodes whose kernel cannot enforce it."""
    if not has_memory_limit(pod.pod.spec):
        return None
    text = "node(s) had no memory cgroup for the pod's memory limit (MemoryCgroupMissing)"
    reasons = (Reason(text, "MemoryLimitsUnavailable"),)
    return lambda node: reasons if lacks_memory_cgroup(node.node) else FITS


def node_ports(pod: PodInfo, _: Snapshot) -> NodeFilter | None:
    """Accept only nodes on which the pod's host ports are free."""
    if not pod.ports:
        return None
    reasons = (Reason("node(s) didn't have free ports for the requested pod ports", "HostPortInUse"),)
    return lambda node: reasons if any(node.port_taken(port) for port in pod.ports) else FITS


def resources_fit(pod: PodInfo, _: Snapshot) -> NodeFilter:
    """Accept only nodes with enough allocatable resources left."""
    needs = [(name, amount) for name, amount in pod.requests.items() if amount]

    def check(node: NodeInfo) -> Sequence[str]:
        reasons = []
        if len(node.pods) + 1 > node.allocatable.get("pods", 0):
            reasons.append(Reason("Too many pods", "TooManyPods"))
        for name, amount in needs:
            allocatable = node.allocatable.get(name, 0)
            if amount > allocatable - node.requested.get(name, 0):
                text = f"Insufficient {name}"
                cause = _SHORTAGES.get(name, "DeviceInUse" if "/" in name else "InsufficientMemory")
                reasons.append(
                    UnschedulableAndUnresolvable(text) if amount > allocatable else Reason(text, cause)
                )
        return reasons

    return check
