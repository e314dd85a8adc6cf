"""Find out why a pod is not placed on any node.

The scheduler's message counts the nodes by the first rule that each of them fails, so it usually lists
several reasons. Most of them are irrelevant. For example, if a pod's volume is on a cordoned node, all other
nodes fail for the reason that they do not have the volume.

This module therefore first finds the nodes that suit the pod, which are those that match its node selection
and have its volumes and devices. If there are none, or if none of them accepts pods, that is the cause.
Otherwise, it is the cause that the scheduler reports for the node that came closest to running the pod.

The functions in this module do no I/O.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from decimal import Decimal

import msgspec

from edgekube.api import quantity
from edgekube.api.edge.failure_causes import CAUSE
from edgekube.api.edge.resource_claims import driver_resources
from edgekube.api.helpers import persistent_volumes, taints
from edgekube.api.helpers.conditions import find_condition
from edgekube.api.helpers.node_affinity import matches_node
from edgekube.api.helpers.node_labels import HOSTNAME
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.helpers.pod_resources import Amounts, of_pod
from edgekube.api.resource import Key
from edgekube.api.types import apps_v1, core_v1, storage_v1
from edgekube.client.control.object_cache import Lister
from edgekube.lib.clock import parse_time
from edgekube.lib.errors import suggestion
from edgekube.lib.problems import Problem
from edgekube.server.health.claim_failures import binding_failure
from edgekube.server.health.plan import status_of
from edgekube.server.health.pod_failures import GRACE_SECONDS, cause_of_event, known_cause, restated

DEFAULT_SCHEDULER = "default-scheduler"
FAULT_TAINT_PREFIXES = (
    "node.kubernetes.io/",
    "node.cloudprovider.kubernetes.io/",
    "edgekube.io/readonly-filesystem",
)
"""The keys of the taints that the server sets on a node that is offline or has a fault."""
_SOLVED_BY_ANY_NODE = frozenset({"PodAntiAffinityConflict", "TopologySpreadUnsatisfied", "HostPortInUse"})
"""The causes that allow few pods on each node, so that one missing node leaves a pod without a place."""
_UNAVAILABLE_MESSAGES = {
    "NodesCordoned": "A node that suits the pod is cordoned.",
    "NodesUnavailable": "A node that suits the pod does not accept pods because of a problem.",
    "UntoleratedTaint": "Every node that suits the pod has a taint that the pod does not tolerate.",
}
MAX_COMPARED_CHARACTERS = 50_000
"""The number of pairs of characters that the search for a similar name may compare."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ObservedCluster:
    """The cluster state that is needed to explain a scheduling failure.

    Attributes:
        warnings: Returns the Warning events of the object with a given UID, newest first.
        now: The current time in Unix seconds.
    """

    nodes: Lister[core_v1.Node]
    claims: Lister[core_v1.PersistentVolumeClaim]
    volumes: Lister[core_v1.PersistentVolume]
    classes: Lister[storage_v1.StorageClass]
    warnings: Callable[[str], Sequence[core_v1.Event]]
    now: float


def scheduling_failure(pod: core_v1.Pod, cluster: ObservedCluster) -> Problem | None:
    """Return why a pod has no node, or None if the scheduler may still be placing it."""
    refusal = next((each for each in pod.status.conditions if each.reason == "Unschedulable"), None)
    reported = find_condition(pod.status.conditions, CAUSE)
    failure = Problem(
        reason=known_cause(reported.reason if reported else "") or "Unschedulable",
        message=refusal.message.partition(" preemption:")[0] if refusal else "",
        since=pod.metadata.creation_timestamp,
        values={"pod": pod.metadata.name},
    )
    if refusal is not None:
        return (
            _claim_failure(pod, cluster, failure=failure)
            or _joining_failure(pod, cluster, failure=failure)
            or _node_failure(pod, cluster, failure=failure)
        )
    if cluster.now - parse_time(failure.since) < GRACE_SECONDS:
        return None
    return _unattempted(pod, cluster, failure=failure) or _claim_failure(pod, cluster, failure=failure)


def has_reported(node: core_v1.Node) -> bool:
    """Return whether a node has sent its status. Joining creates the Node without any resources."""
    return bool(node.status.allocatable) or status_of(node)[0] != "Joining"


def _unattempted(pod: core_v1.Pod, cluster: ObservedCluster, *, failure: Problem) -> Problem | None:
    """Return why the scheduler does not try to place a pod, or None if no reason is known."""
    if gates := ", ".join(each.name for each in pod.spec.scheduling_gates):
        return restated(failure, "SchedulingGated", f"The pod has the scheduling gates {gates}.")
    for event in cluster.warnings(pod.metadata.uid):
        if event.reason == "FailedResourceClaimCreation":
            return restated(failure, "DeviceClaimInvalid", event.message)
    if (scheduler := pod.spec.scheduler_name or DEFAULT_SCHEDULER) != DEFAULT_SCHEDULER:
        return restated(failure, "SchedulerMissing", f'The pod\'s scheduler is "{scheduler}".')
    return None


def _claim_failure(pod: core_v1.Pod, cluster: ObservedCluster, *, failure: Problem) -> Problem | None:
    """Return a failure if one of a pod's PersistentVolumeClaims cannot be used on any node."""
    # A claim that waits for its first pod stays unbound for as long as that pod fails for another reason.
    is_blamed = failure.reason == "ClaimUnbound"
    waiting = None
    for key, _is_ephemeral in pod_claims(pod):
        claim = cluster.claims.get(key)
        name = f'The PersistentVolumeClaim "{key.name}"'
        if claim is None:
            others = [
                each.metadata.name for each in cluster.claims if each.metadata.namespace == key.namespace
            ]
            message = f"{name} does not exist{_hint(key.name, others) or '.'}"
            return restated(failure, "ClaimMissing", message)
        event = next(iter(cluster.warnings(claim.metadata.uid)), None)
        storage_class = persistent_volumes.storage_class_name(claim)
        known_class = cluster.classes.get(Key("", storage_class))
        if event and known_class and event.last_timestamp < known_class.metadata.creation_timestamp:
            event = None  # It describes the time before the class was created or replaced.
        volume_name = claim.spec.volume_name
        if claim.metadata.deletion_timestamp:
            cause = "ClaimDeleted"
            message = f"{name} is being deleted."
        elif volume_name and cluster.volumes.get(Key("", volume_name)) is None:
            cause = "VolumeLost" if persistent_volumes.is_fully_bound(claim) else "VolumeMismatch"
            message = f'{name} needs the volume "{volume_name}", which does not exist.'
        elif claim.status.phase != "Bound" and (is_blamed or (event and not failure.message)):
            selected = _selected(pod.spec, cluster.nodes)
            nodes = [node for node in selected if not _unavailability(pod.spec, node)]
            if found := binding_failure(claim, cluster.volumes, classes=cluster.classes, nodes=nodes):
                return msgspec.structs.replace(found, since=failure.since)
            cause = (cause_of_event(event) if event else "") or "ClaimUnbound"
            message = f"{name} is not bound. {event.message if event else ''}"
            if event and storage_class and known_class is None:
                cause = "StorageClassMissing"
                existing = ", ".join(sorted(each.metadata.name for each in cluster.classes)) or "none"
                message = f'{name} needs the StorageClass "{storage_class}". The cluster has {existing}.'
        else:
            continue
        waiting = restated(failure, cause, message, claim=key.name)
        # Without a warning, this claim may only be waiting for another claim of the pod.
        if event or cause != "ClaimUnbound":
            break
    return waiting


def _joining_failure(pod: core_v1.Pod, cluster: ObservedCluster, *, failure: Problem) -> Problem | None:
    """Return a failure if a pod selects only nodes whose resources are still unknown."""
    selected = _selected(pod.spec, cluster.nodes)
    if not selected or any(map(has_reported, selected)):
        return None
    name = selected[-1].metadata.name
    return restated(failure, "NodesUnavailable", f"Node {name} has not reported yet.", node=name)


def _selected(spec: core_v1.PodSpec, nodes: Iterable[core_v1.Node]) -> list[core_v1.Node]:
    return [node for node in nodes if matches_node(spec, node.metadata.name, node.metadata.labels)]


def _node_failure(pod: core_v1.Pod, cluster: ObservedCluster, *, failure: Problem) -> Problem:
    """Return why none of the nodes runs a pod whose claims are usable."""
    nodes = list(cluster.nodes)
    if not nodes:
        return restated(failure, "NoNodeToRunOn", "The cluster has no nodes.")
    selected = _selected(pod.spec, nodes)
    requests = _requests(pod)
    suitable = selected
    for resource in filter(_is_device, requests):
        suitable = [node for node in suitable if _allocatable(node, resource)]
        if selected and not suitable:
            subject = "No node" if selected == nodes else "No node that the pod selects"
            return restated(failure, "DeviceMissing", f"{subject} has the device {resource}.")
    volumes = {
        key.name: volume
        for key, _is_ephemeral in pod_claims(pod)
        if (claim := cluster.claims.get(key))
        and (volume := cluster.volumes.get(Key("", claim.spec.volume_name)))
    }
    for name, volume in volumes.items():
        if found := _volume_failure(pod, volume, nodes, suitable, failure=failure.with_values(claim=name)):
            return found
    if not suitable:
        return restated(failure, "NoMatchingNode", _mismatch(pod.spec, nodes))
    for name, volume in volumes.items():
        if not (shared := _nodes_with(volume, suitable)):
            return _split_failure(volume, suitable[0].metadata.name, failure=failure.with_values(claim=name))
        suitable = shared
    return _capacity_failure(pod, suitable, failure=failure)


def selection_failure(owner: apps_v1.DaemonSet, nodes: Sequence[core_v1.Node]) -> Problem | None:
    """Return a failure if a DaemonSet would have no node even if all were healthy."""
    spec = owner.spec.template.spec
    selected = _selected(spec, nodes)
    if not nodes or any(_unavailability(spec, node) != "UntoleratedTaint" for node in selected):
        return None
    # Many add-ons include a DaemonSet for Windows, which no node of edgekube can run.
    windows = dict.fromkeys(("kubernetes.io/os", "beta.kubernetes.io/os"), "windows")
    if not selected and any(
        matches_node(spec, each.metadata.name, {**each.metadata.labels, **windows}) for each in nodes
    ):
        return None
    message = _UNAVAILABLE_MESSAGES["UntoleratedTaint"] if selected else _mismatch(spec, nodes)
    return Problem(reason="DaemonSetWithoutNodes", message=message)


def _hint(name: str, known: Sequence[str]) -> str:
    """Suggest similar names, unless that is too expensive to repeat for each pending pod."""
    return suggestion(name, known) if len(name) * sum(map(len, known)) <= MAX_COMPARED_CHARACTERS else ""


def _mismatch(spec: core_v1.PodSpec, nodes: Sequence[core_v1.Node]) -> str:
    """Describe a node selection that matches none of the nodes."""
    selector = [f"{key}={value}" for key, value in spec.node_selector.items()]
    labels = sorted({f"{key}={value}" for node in nodes for key, value in node.metadata.labels.items()})
    if missing := next((each for each in selector if each not in labels), ""):
        key, _, value = missing.partition("=")
        same_key = [each for each in labels if each.startswith(f"{key}=")]
        hint = _hint(missing, same_key or [each for each in labels if each.endswith(f"={value}")])
        return f"No node has the label {missing} of the pod's nodeSelector{hint or '.'}"
    rule = f"the pod's nodeSelector ({', '.join(selector)})" if selector else "the pod's node affinity"
    has_both = selector and spec.affinity and spec.affinity.node_affinity
    return f"No node matches {rule}{' and its node affinity' if has_both else ''}."


def _volume_failure(
    pod: core_v1.Pod,
    volume: core_v1.PersistentVolume,
    nodes: Sequence[core_v1.Node],
    suitable: Sequence[core_v1.Node],
    *,
    failure: Problem,
) -> Problem | None:
    """Return a failure if the location of a volume prevents a pod from running.

    Args:
        nodes: All nodes.
        suitable: The nodes that meet the pod's other requirements.
        failure: The failure to complete. It names the volume's claim.
    """
    holders = _nodes_with(volume, nodes)
    subject = f'The volume of the claim "{failure.values["claim"]}" is on'
    if not holders:
        message = f"{subject} {_host_of(volume)}, which is not in the cluster."
        return restated(failure, "VolumeNodeRemoved", message)
    if suitable and not _nodes_with(volume, suitable):
        message = f"{subject} {_host_of(volume)}, which the pod's other requirements exclude."
        return restated(failure, "VolumeNodeConflict", message)
    name = holders[0].metadata.name
    cause = _unavailability(pod.spec, holders[0]) if len(holders) == 1 and volume.spec.node_affinity else ""
    if cause == "NodesCordoned":
        message = f"{subject} node {name}, which is cordoned."
        return restated(failure, "VolumeNodeCordoned", message, node=name)
    if cause == "NodesUnavailable":
        message = f"{subject} node {name}, which does not accept pods because of a problem."
        return restated(failure, "VolumeNodeUnavailable", message, node=name)
    return None


def _split_failure(volume: core_v1.PersistentVolume, node: str, *, failure: Problem) -> Problem:
    """Return the failure of a pod that has a volume on `node`, where it cannot use another one."""
    claim = failure.values["claim"]
    message = (
        f'The volume of the claim "{claim}" is on {_host_of(volume)}, but another one is on node {node}.'
    )
    provisioner = volume.metadata.annotations.get(persistent_volumes.PROVISIONED_BY)
    reason = "VolumesSplit" if provisioner == persistent_volumes.LOCAL_PATH else "VolumeNodeConflict"
    return restated(failure, reason, message, node=node)


def _capacity_failure(pod: core_v1.Pod, suitable: Sequence[core_v1.Node], *, failure: Problem) -> Problem:
    """Return why none of the nodes that suit a pod has room for it.

    Args:
        suitable: The nodes that match the pod's node selection and have its volumes and devices.
    """
    for resource, amount in _requests(pod).items():
        largest = max(suitable, key=lambda node: _allocatable(node, resource)).status.allocatable.get(
            resource, "0"
        )
        suitable = [node for node in suitable if _allocatable(node, resource) >= amount]
        if not suitable:
            message = (
                f"The pod requests more {resource} than any suitable node has. The largest has {largest}."
            )
            return restated(failure, "RequestTooLarge", message)
    node_with = {_unavailability(pod.spec, node): node.metadata.name for node in suitable}
    obstacles = set(node_with)
    if failure.reason in _SOLVED_BY_ANY_NODE and "" in obstacles:
        # A taint reserves a node permanently, so that node is not the missing one.
        obstacles -= {"", "UntoleratedTaint"}
    if obstacles and "" not in obstacles:
        cause = next(each for each in _UNAVAILABLE_MESSAGES if each in obstacles)
        message = f"{_UNAVAILABLE_MESSAGES[cause]} {failure.message}"
        return restated(failure, cause, message, node=node_with[cause])
    return failure


def _unavailability(spec: core_v1.PodSpec, node: core_v1.Node) -> str:
    """Return the problem type that describes why a node does not accept a pod, or "" if it does."""
    cordon = core_v1.Taint(key=taints.UNSCHEDULABLE, effect=taints.NO_SCHEDULE)
    keys = {
        taint.key
        for taint in (*node.spec.taints, *((cordon,) if node.spec.unschedulable else ()))
        if taints.find_untolerated_taint((taint,), spec.tolerations, (taints.NO_SCHEDULE, taints.NO_EXECUTE))
    }
    if any(not key.startswith(FAULT_TAINT_PREFIXES) for key in keys):
        return "UntoleratedTaint"
    if keys - {cordon.key} or not has_reported(node):
        return "NodesUnavailable"
    return "NodesCordoned" if keys else ""


def _requests(pod: core_v1.Pod) -> Amounts:
    """Return the amounts of the resources that a pod needs from its node's capacity."""
    from_drivers = {each.resource_name for each in driver_resources(pod)}
    amounts = of_pod(msgspec.to_builtins(pod.spec), "requests")
    return {name: amount for name, amount in amounts.items() if amount and name not in from_drivers}


def _is_device(resource: str) -> bool:
    return "/" in resource


def _allocatable(node: core_v1.Node, resource: str) -> Decimal:
    return quantity.parse(node.status.allocatable.get(resource, "0"))


def _nodes_with(volume: core_v1.PersistentVolume, nodes: Sequence[core_v1.Node]) -> list[core_v1.Node]:
    return [
        node
        for node in nodes
        if persistent_volumes.is_usable_on_node(volume, node.metadata.name, node.metadata.labels)
    ]


def _host_of(volume: core_v1.PersistentVolume) -> str:
    """Return a phrase such as "node pi3" for the node that has a local volume."""
    required = volume.spec.node_affinity.required if volume.spec.node_affinity else None
    for term in required.node_selector_terms if required else ():
        for requirement in (*term.match_expressions, *term.match_fields):
            if requirement.key in {HOSTNAME, "metadata.name"} and requirement.values:
                return f"node {requirement.values[0]}"
    return "a node"
