"""Checks whether a pod that is bound to this node can run here (kubelet's lifecycle/predicate.go).

The scheduler runs the same checks, but its view of the node may be outdated, and a pod can bypass it by
setting nodeName. Pods that have already started are not checked again. The functions in this module do no
I/O.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

import msgspec

from edgekube.agent.kubelet.common.gate_names import is_gate_pod
from edgekube.agent.kubelet.common.pod_spec import all_containers
from edgekube.agent.kubelet.pod.state import TerminationReason
from edgekube.api import quantity
from edgekube.api.edge.devices import CLASS_RESOURCE_PREFIX
from edgekube.api.edge.pod_rollouts import is_replaced_by, replacement_of
from edgekube.api.helpers.annotations import CONFIG_SOURCE_ANNOTATION
from edgekube.api.helpers.node_affinity import matches_node
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.pod_resources import of_pod
from edgekube.api.helpers.sysctls import check_sysctls
from edgekube.api.helpers.taints import NO_EXECUTE, find_untolerated_taint
from edgekube.api.types import core_v1

AFFINITY = "NodeAffinity"
OUT_OF = "OutOf"
REJECTED = "Pod was rejected: "
ORDER = ("cpu", "memory", "ephemeral-storage")


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSnapshot:
    """The node's properties and its admitted pods, as input for the admission checks."""

    name: str
    labels: Mapping[str, str]
    taints: tuple[core_v1.Taint, ...]
    allocatable: Mapping[str, str]
    pods: tuple[core_v1.Pod, ...]
    requests: "Requests"
    unsafe_sysctls: tuple[str, ...] = ()


class Requests:
    """Caches the resource requests of pods, and recomputes them when a pod's spec changes."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[core_v1.PodSpec, dict[str, int]]] = {}

    def of(self, pod: core_v1.Pod) -> dict[str, int]:
        """Return the pod's resource requests by resource name, in thousandths of a unit."""
        cached = self._known.get(pod.metadata.uid)
        if cached is None or cached[0] is not pod.spec:
            found = of_pod(msgspec.to_builtins(pod.spec), "requests")
            cached = (pod.spec, {name: math.ceil(amount * 1000) for name, amount in found.items()})
            self._known[pod.metadata.uid] = cached
        return cached[1]

    def forget(self, uid: str) -> None:
        """Remove the cached resource requests of a deleted pod."""
        self._known.pop(uid, None)


def check_admission(pod: core_v1.Pod, node: NodeSnapshot) -> TerminationReason | None:
    """Return why the pod is rejected, or None if it is admitted."""
    for check in CHECKS:
        found = check(pod, node)
        if found is not None:
            return found
    return None


def rejection(reason: str, message: str) -> TerminationReason:
    """Return the TerminationReason for a rejected pod."""
    return TerminationReason(reason=reason, message=f"{REJECTED}{message}")


def _resources(pod: core_v1.Pod, node: NodeSnapshot) -> TerminationReason | None:
    if is_gate_pod(pod.metadata.uid):
        return None
    for name, (requested, used, allocatable) in shortages(pod, node).items():
        # Use the kubelet's units: millicores for CPU, and whole units for all other resources.
        requested_units, used_units, capacity_units = (
            amount // unit_of(name) for amount in (requested, used, allocatable)
        )
        return rejection(
            f"{OUT_OF}{name}",
            f"Node didn't have enough resource: {name}, requested: {requested_units}, "
            f"used: {used_units}, capacity: {capacity_units}",
        )
    return None


def shortages(pod: core_v1.Pod, node: NodeSnapshot) -> dict[str, tuple[int, int, int]]:
    """Return the resources of which the node has too little for the pod.

    Returns:
        A mapping from resource name to (requested, in use, allocatable), in thousandths of a unit.
    """
    requested = {"pods": 1000, **node.requests.of(pod)}
    used: dict[str, int] = {"pods": 1000 * len(node.pods)}
    for other in node.pods:
        for name, amount in node.requests.of(other).items():
            used[name] = used.get(name, 0) + amount
    found = {}
    for name in ("pods", *sorted(requested.keys() - {"pods"}, key=_order)):
        if name not in node.allocatable and _is_extended_resource(name):
            continue  # It may be a cluster-level resource, which the scheduler has counted.
        allocatable = quantity.milli(node.allocatable.get(name, "0"))
        if requested[name] and used.get(name, 0) + requested[name] > allocatable:
            found[name] = (requested[name], used.get(name, 0), allocatable)
    return found


def unit_of(resource: str) -> int:
    """Return the divisor that converts an amount of a resource to the unit that the kubelet uses.

    This module stores all amounts in thousandths of a unit, such as a core or a byte.
    The result is 1 for CPU, which the kubelet counts in millicores, and 1000 for all other resources.
    """
    return 1 if resource == "cpu" else 1000


def _is_extended_resource(name: str) -> bool:
    domain, slash, _ = name.partition("/")
    return name.startswith(CLASS_RESOURCE_PREFIX) or (bool(slash) and not domain.endswith("kubernetes.io"))


def _order(name: str) -> tuple[int, str]:
    return (ORDER.index(name) if name in ORDER else len(ORDER), name)


def _affinity(pod: core_v1.Pod, node: NodeSnapshot) -> TerminationReason | None:
    if matches_node(pod.spec, node.name, node.labels):
        return None
    return _failed(AFFINITY, "node(s) didn't match Pod's node affinity/selector")


def _ports(pod: core_v1.Pod, node: NodeSnapshot) -> TerminationReason | None:
    if not shares_host_port(pod, node.pods):
        return None
    return _failed("NodePorts", "node(s) didn't have free ports for the requested pod ports")


def shares_host_port(pod: core_v1.Pod, others: Iterable[core_v1.Pod]) -> bool:
    """Return whether one of the other pods has a host port that `pod` needs."""
    requested = host_ports(pod)
    used_ports = [port for other in others for port in host_ports(other)] if requested else ()
    return any(_ports_conflict(own, other) for own in requested for other in used_ports)


def host_ports(pod: core_v1.Pod) -> list[tuple[str, str, int]]:
    """Return the protocol, the address and the number of each host port of a pod."""
    return [
        (port.protocol or "TCP", port.host_ip or "0.0.0.0", port.host_port)
        for container in all_containers(pod)
        for port in container.ports
        if port.host_port
    ]


def _ports_conflict(own: tuple[str, str, int], other: tuple[str, str, int]) -> bool:
    is_wildcard = "0.0.0.0" in (own[1], other[1])
    return own[0] == other[0] and own[2] == other[2] and (is_wildcard or own[1] == other[1])


def _taints(pod: core_v1.Pod, node: NodeSnapshot) -> TerminationReason | None:
    if pod.metadata.annotations.get(CONFIG_SOURCE_ANNOTATION, "api") != "api":
        return None
    if find_untolerated_taint(node.taints, pod.spec.tolerations, (NO_EXECUTE,)) is None:
        return None
    return _failed("TaintToleration", "node(s) had untolerated taint(s)")


def _operating_system(pod: core_v1.Pod, node: NodeSnapshot) -> TerminationReason | None:
    requested = pod.spec.os.name if pod.spec.os else ""
    if requested and requested != node.labels.get("kubernetes.io/os", "linux"):
        text = "Failed to admit pod as the OS field doesn't match node OS"
        return rejection("PodOSNotSupported", text)
    return None


def _failed(predicate: str, message: str) -> TerminationReason:
    return rejection(predicate, f"Predicate {predicate} failed: {message}")


def _sysctls(pod: core_v1.Pod, node: NodeSnapshot) -> TerminationReason | None:
    found = check_sysctls(pod, node.unsafe_sysctls)
    return rejection("SysctlForbidden", found) if found else None


CHECKS: tuple[Callable[[core_v1.Pod, NodeSnapshot], TerminationReason | None], ...] = (
    _operating_system,
    _sysctls,
    _resources,
    _affinity,
    _ports,
    _taints,
)


def admitted_pods(pods: Iterable[core_v1.Pod], uid: str) -> tuple[core_v1.Pod, ...]:
    """Return the pods that have not terminated, except for the pod with the given UID and the gate's pod."""
    others = (pod for pod in pods if pod.metadata.uid != uid and not is_gate_pod(pod.metadata.uid))
    return tuple(pod for pod in others if pod.status.phase not in TERMINAL_PHASES)


def without_replaced_pods(pods: tuple[core_v1.Pod, ...], successor: core_v1.Pod) -> tuple[core_v1.Pod, ...]:
    """Remove the pods whose resources, host ports and devices a new pod takes over.

    These are its predecessor, and earlier successors of that pod that are being deleted. The new pod starts
    only when they have stopped.
    """
    if replacement_of(successor) is None:
        return pods
    predecessor = next((pod for pod in pods if is_replaced_by(pod, successor)), None)
    if predecessor is None:
        return pods
    return tuple(
        pod
        for pod in pods
        if pod is not predecessor
        and not (pod.metadata.deletion_timestamp and is_replaced_by(predecessor, pod))
    )
