"""
Pod admission: checks whether a pod bound to this node can run here (kubelet's lifecycle/predicate.go). Pure.

The scheduler checked the same, but perhaps with an outdated view of the node, and a pod may name its node
itself. Pods that have started are not checked again.
"""

import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

import msgspec

from edgekube.api import quantity
from edgekube.api.edge.devices import CLASS_RESOURCE_PREFIX
from edgekube.api.helpers.annotations import CONFIG_SOURCE_ANNOTATION
from edgekube.api.helpers.node_affinity import matches_node
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.helpers.pod_resources import of_pod
from edgekube.api.helpers.taints import NO_EXECUTE, find_untolerated_taint
from edgekube.api.types import core_v1
from edgekube.node.common.pod_spec import all_containers
from edgekube.node.pod.state import TerminationReason
from edgekube.node.pod.sysctls import forbidden

AFFINITY = "NodeAffinity"
OUT_OF = "OutOf"
REJECTED = "Pod was rejected: "
ORDER = ("cpu", "memory", "ephemeral-storage")


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeSnapshot:
    """The node, and the pods that it has admitted."""

    name: str
    labels: Mapping[str, str]
    taints: tuple[core_v1.Taint, ...]
    allocatable: Mapping[str, str]
    pods: tuple[core_v1.Pod, ...]
    requests: "Requests"
    unsafe_sysctls: tuple[str, ...] = ()


class Requests:
    """Resource requests of pods in thousandths, cached for each version of a pod."""

    def __init__(self) -> None:
        self._known: dict[str, tuple[core_v1.PodSpec, dict[str, int]]] = {}

    def of(self, pod: core_v1.Pod) -> dict[str, int]:
        """Return the amounts by resource."""
        known = self._known.get(pod.metadata.uid)
        if known is None or known[0] is not pod.spec:
            found = of_pod(msgspec.to_builtins(pod.spec), "requests")
            known = (pod.spec, {name: math.ceil(amount * 1000) for name, amount in found.items()})
            self._known[pod.metadata.uid] = known
        return known[1]

    def forget(self, uid: str) -> None:
        """Drop a pod that is gone."""
        self._known.pop(uid, None)


def check_admission(pod: core_v1.Pod, place: NodeSnapshot) -> TerminationReason | None:
    """Return why the pod is rejected; None if it is admitted."""
    for check in CHECKS:
        found = check(pod, place)
        if found is not None:
            return found
    return None


def rejection(reason: str, message: str) -> TerminationReason:
    """Return the termination of a pod that is rejected."""
    return TerminationReason(reason=reason, message=f"{REJECTED}{message}")


def _resources(pod: core_v1.Pod, place: NodeSnapshot) -> TerminationReason | None:
    for name, (asked, used, have) in shortages(pod, place).items():
        # As the kubelet counts: thousandths of cores, whole units of all else.
        ask, admitted_pods, all_ = (amount // unit_of(name) for amount in (asked, used, have))
        return rejection(
            f"{OUT_OF}{name}",
            f"Node didn't have enough resource: {name}, requested: {ask}, used: {admitted_pods}, capacity: {all_}",
        )
    return None


def shortages(pod: core_v1.Pod, place: NodeSnapshot) -> dict[str, tuple[int, int, int]]:
    """Return the resources that are insufficient: thousandths requested, in use, and allocatable."""
    wanted = {"pods": 1000, **place.requests.of(pod)}
    used: dict[str, int] = {"pods": 1000 * len(place.pods)}
    for other in place.pods:
        for name, amount in place.requests.of(other).items():
            used[name] = used.get(name, 0) + amount
    found = {}
    for name in ("pods", *sorted(wanted.keys() - {"pods"}, key=_order)):
        if name not in place.allocatable and _extended(name):
            continue  # It may be the cluster's, and no node's: whoever scheduled the pod has counted it.
        have = quantity.milli(place.allocatable.get(name, "0"))
        if wanted[name] and used.get(name, 0) + wanted[name] > have:
            found[name] = (wanted[name], used.get(name, 0), have)
    return found


def unit_of(resource: str) -> int:
    """Return how many thousandths the kubelet's unit has."""
    return 1 if resource == "cpu" else 1000


def _extended(name: str) -> bool:
    domain, slash, _ = name.partition("/")
    return name.startswith(CLASS_RESOURCE_PREFIX) or (bool(slash) and not domain.endswith("kubernetes.io"))


def _order(name: str) -> tuple[int, str]:
    return (ORDER.index(name) if name in ORDER else len(ORDER), name)


def _affinity(pod: core_v1.Pod, place: NodeSnapshot) -> TerminationReason | None:
    if matches_node(pod.spec, place.name, place.labels):
        return None
    return _failed(AFFINITY, "node(s) didn't match Pod's node affinity/selector")


def _ports(pod: core_v1.Pod, place: NodeSnapshot) -> TerminationReason | None:
    wanted = _host_ports(pod)
    admitted_pods = [port for other in place.pods for port in _host_ports(other)] if wanted else ()
    if not any(_clash(own, other) for own in wanted for other in admitted_pods):
        return None
    return _failed("NodePorts", "node(s) didn't have free ports for the requested pod ports")


def _host_ports(pod: core_v1.Pod) -> list[tuple[str, str, int]]:
    return [
        (port.protocol or "TCP", port.host_ip or "0.0.0.0", port.host_port)
        for container in all_containers(pod)
        for port in container.ports
        if port.host_port
    ]


def _clash(own: tuple[str, str, int], other: tuple[str, str, int]) -> bool:
    anywhere = "0.0.0.0" in (own[1], other[1])
    return own[0] == other[0] and own[2] == other[2] and (anywhere or own[1] == other[1])


def _taints(pod: core_v1.Pod, place: NodeSnapshot) -> TerminationReason | None:
    if pod.metadata.annotations.get(CONFIG_SOURCE_ANNOTATION, "api") != "api":
        return None
    if find_untolerated_taint(place.taints, pod.spec.tolerations, (NO_EXECUTE,)) is None:
        return None
    return _failed("TaintToleration", "node(s) had untolerated taint(s)")


def _system(pod: core_v1.Pod, place: NodeSnapshot) -> TerminationReason | None:
    wanted = pod.spec.os.name if pod.spec.os else ""
    if wanted and wanted != place.labels.get("kubernetes.io/os", "linux"):
        text = "Failed to admit pod as the OS field doesn't match node OS"
        return rejection("PodOSNotSupported", text)
    return None


def _failed(predicate: str, words: str) -> TerminationReason:
    return rejection(predicate, f"Predicate {predicate} failed: {words}")


def _sysctls(pod: core_v1.Pod, place: NodeSnapshot) -> TerminationReason | None:
    found = forbidden(pod, place.unsafe_sysctls)
    return rejection("SysctlForbidden", found) if found else None


CHECKS: tuple[Callable[[core_v1.Pod, NodeSnapshot], TerminationReason | None], ...] = (
    _system,
    _sysctls,
    _resources,
    _affinity,
    _ports,
    _taints,
)


def admitted_pods(pods: Iterable[core_v1.Pod], uid: str) -> tuple[core_v1.Pod, ...]:
    """Return the pods that use resources, without the one with that uid."""
    return tuple(pod for pod in pods if pod.metadata.uid != uid and pod.status.phase not in TERMINAL_PHASES)
