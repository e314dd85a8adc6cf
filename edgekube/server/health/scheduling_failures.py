"""Find out why a pod is not placed on any node.

The scheduler's message counts the nodes by the first rule that each of them fails, so it usually lists
several reasons. Most of them are irrelevant. For example, if a pod's volume is on a cordoned node, all other
nodes fail for the reason that they do not have the volume.

This module therefore first finds the nodes that suit the pod, which are those that match its node selection
and have its volumes and devices. If there are none, or if none of them accepts pods, that is the cause.
Otherwise, the cause is the reason in the message that comes from the scheduler's latest filter, because those
nodes came closest to running the pod.

The functions in this module do no I/O.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from decimal import Decimal

import msgspec

from edgekube.api import quantity
from edgekube.api.edge.resource_claims import driver_resources
from edgekube.api.helpers import persistent_volumes, taints
from edgekube.api.helpers.node_affinity import matches_node
from edgekube.api.helpers.node_labels import HOSTNAME
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.helpers.pod_resources import Amounts, of_pod
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.client.control.object_cache import Lister
from edgekube.lib.clock import parse_time
from edgekube.server.health.pod_failures import GRACE_SECONDS, Failure, match_cause

DEFAULT_SCHEDULER = "default-scheduler"
FAULT_TAINT_PREFIXES = (
    "node.kubernetes.io/",
    "node.cloudprovider.kubernetes.io/",
    "edgekube.io/readonly-filesystem",
)
"""The keys of the taints that the server sets on a node that is offline or has a fault."""
_REASONS = {
    "DeviceClaimInvalid": r"resourceclaim \S+ (not found|is being deleted)|device class|resourceclaims|cel ",
    "DeviceClaimUnsatisfied": "cannot allocate all claims|resourceclaim not available",
    "PodAntiAffinityConflict": "anti-affinity rules",
    "PodAffinityUnsatisfied": "pod affinity rules",
    "TopologySpreadUnsatisfied": r"topology spread constraints(?! \(missing)",
    "TopologyLabelMissing": "missing required label",
    "VolumeNodeConflict": "no available volume zone",
    "ClaimInUse": "readwriteoncepod",
    "InsufficientMemory": "insufficient (memory|hugepages)",
    "InsufficientCPU": "insufficient cpu",
    "InsufficientStorage": "insufficient ephemeral-storage",
    "TooManyPods": "too many pods",
    "HostPortInUse": "free ports",
    "AgentTooOld": "required features",
    "MemoryLimitsUnavailable": "no memory cgroup",
}
"""The scheduler's reasons, in the reverse order of its filters, as patterns for `match_cause`."""
_SOLVED_BY_ANY_NODE = frozenset({"PodAntiAffinityConflict", "TopologySpreadUnsatisfied", "HostPortInUse"})
"""The causes that allow few pods on each node, so that one missing node leaves a pod without a place."""
_CLAIM_CAUSES = {
    "StorageClassMissing": r"storageclass\S* \S+ not found",
    "AccessModeUnsupported": "unsupported access modes",
}
_UNAVAILABLE_MESSAGES = {
    "NodesCordoned": "A node that suits the pod is cordoned.",
    "NodesUnavailable": "A node that suits the pod does not accept pods because of a problem.",
    "UntoleratedTaint": "Every node that suits the pod has a taint that the pod does not tolerate.",
}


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
    warnings: Callable[[str], Sequence[core_v1.Event]]
    now: float


def scheduling_failure(pod: core_v1.Pod, cluster: ObservedCluster) -> Failure | None:
    """Return why a pod has no node, or None if the scheduler may still be placing it."""
    refusal = next((each for each in pod.status.conditions if each.reason == "Unschedulable"), None)
    failure = Failure(
        type="Unschedulable",
        message=refusal.message.partition(" preemption:")[0] if refusal else "",
        since=pod.metadata.creation_timestamp,
        pod=pod.metadata.name,
    )
    if refusal is not None:
        return _claim_failure(pod, cluster, failure=failure) or _node_failure(pod, cluster, failure=failure)
    if cluster.now - parse_time(failure.since) < GRACE_SECONDS:
        return None
    return _unattempted(pod, cluster, failure=failure) or _claim_failure(pod, cluster, failure=failure)


def _unattempted(pod: core_v1.Pod, cluster: ObservedCluster, *, failure: Failure) -> Failure | None:
    """Return why the scheduler does not try to place a pod, or None if no reason is known."""
    if gates := ", ".join(each.name for each in pod.spec.scheduling_gates):
        return replace(failure, type="SchedulingGated", message=f"The pod has the scheduling gates {gates}.")
    for event in cluster.warnings(pod.metadata.uid):
        if event.reason == "FailedResourceClaimCreation":
            return replace(failure, type="DeviceClaimInvalid", message=event.message)
    if (scheduler := pod.spec.scheduler_name or DEFAULT_SCHEDULER) != DEFAULT_SCHEDULER:
        return replace(failure, type="SchedulerMissing", message=f'The pod\'s scheduler is "{scheduler}".')
    return None


def _claim_failure(pod: core_v1.Pod, cluster: ObservedCluster, *, failure: Failure) -> Failure | None:
    """Return a failure if one of a pod's PersistentVolumeClaims cannot be used on any node."""
    # A claim that waits for its first pod stays unbound for as long as that pod fails for another reason.
    is_blamed = "unbound immediate" in failure.message or "volumes to bind" in failure.message
    for key, _is_ephemeral in pod_claims(pod):
        claim = cluster.claims.get(key)
        name = f'The PersistentVolumeClaim "{key.name}"'
        if claim is None:
            return replace(failure, type="ClaimMissing", message=f"{name} does not exist.")
        reason = next((each.message for each in cluster.warnings(claim.metadata.uid)), "")
        volume_name = claim.spec.volume_name
        if claim.metadata.deletion_timestamp:
            cause = "ClaimDeleted"
            message = f"{name} is being deleted."
        elif volume_name and cluster.volumes.get(Key("", volume_name)) is None:
            cause = "VolumeLost"
            message = f'{name} needs the volume "{volume_name}", which does not exist.'
        elif claim.status.phase != "Bound" and (is_blamed or (reason and not failure.message)):
            cause = match_cause(reason, _CLAIM_CAUSES, "ClaimUnbound")
            message = f"{name} is not bound. {reason}"
        else:
            continue
        return replace(failure, type=cause, message=message, claim=key.name)
    return None


def _node_failure(pod: core_v1.Pod, cluster: ObservedCluster, *, failure: Failure) -> Failure:
    """Return why none of the nodes runs a pod whose claims are usable."""
    nodes = list(cluster.nodes)
    if not nodes:
        return replace(failure, type="NoNodeToRunOn", message="The cluster has no nodes.")
    selected = [node for node in nodes if matches_node(pod.spec, node.metadata.name, node.metadata.labels)]
    requests = _requests(pod)
    suitable = selected
    for resource in filter(_is_device, requests):
        suitable = [node for node in suitable if _allocatable(node, resource)]
        if selected and not suitable:
            subject = "No node" if selected == nodes else "No node that the pod selects"
            return replace(failure, type="DeviceMissing", message=f"{subject} has the device {resource}.")
    for key, _is_ephemeral in pod_claims(pod):
        claim = cluster.claims.get(key)
        if claim is not None and (volume := cluster.volumes.get(Key("", claim.spec.volume_name))):
            found = _volume_failure(pod, volume, nodes, suitable, failure=replace(failure, claim=key.name))
            if found is not None:
                return found
            suitable = _nodes_with(volume, suitable)
    if not suitable:
        labels = ", ".join(f"{key}={value}" for key, value in pod.spec.node_selector.items())
        rule = f"the pod's nodeSelector ({labels})" if labels else "the pod's node affinity"
        has_both = labels and pod.spec.affinity and pod.spec.affinity.node_affinity
        message = f"No node matches {rule}{' and its node affinity' if has_both else ''}."
        return replace(failure, type="NoMatchingNode", message=message)
    available = [node for node in selected if not _unavailability(pod, node)]
    return _capacity_failure(pod, suitable, available=available, failure=failure)


def _volume_failure(
    pod: core_v1.Pod,
    volume: core_v1.PersistentVolume,
    nodes: Sequence[core_v1.Node],
    suitable: Sequence[core_v1.Node],
    *,
    failure: Failure,
) -> Failure | None:
    """Return a failure if the location of a volume prevents a pod from running.

    Args:
        nodes: All nodes.
        suitable: The nodes that meet the pod's other requirements.
        failure: The failure to complete. It names the volume's claim.
    """
    holders = _nodes_with(volume, nodes)
    subject = f'The volume of the claim "{failure.claim}" is on'
    if not holders:
        message = f"{subject} {_host_of(volume)}, which is not in the cluster."
        return replace(failure, type="VolumeNodeRemoved", message=message)
    if suitable and not _nodes_with(volume, suitable):
        message = f"{subject} {_host_of(volume)}, which the pod's other requirements exclude."
        return replace(failure, type="VolumeNodeConflict", message=message)
    name = holders[0].metadata.name
    cause = _unavailability(pod, holders[0]) if len(holders) == 1 and volume.spec.node_affinity else ""
    if cause == "NodesCordoned":
        message = f"{subject} node {name}, which is cordoned."
        return replace(failure, type="VolumeNodeCordoned", message=message, node=name)
    if cause == "NodesUnavailable":
        message = f"{subject} node {name}, which does not accept pods because of a problem."
        return replace(failure, type="VolumeNodeUnavailable", message=message, node=name)
    return None


def _capacity_failure(
    pod: core_v1.Pod, suitable: Sequence[core_v1.Node], *, available: Sequence[core_v1.Node], failure: Failure
) -> Failure:
    """Return why none of the nodes that suit a pod has room for it.

    Args:
        suitable: The nodes that match the pod's node selection and have its volumes and devices.
        available: The nodes that match its node selection and accept pods.
    """
    requests = _requests(pod)
    for resource, amount in requests.items():
        suitable = [node for node in suitable if _allocatable(node, resource) >= amount]
        if not suitable:
            message = f"The pod requests more {resource} than any suitable node has. {failure.message}"
            return replace(failure, type="RequestTooLarge", message=message)
    obstacles = {_unavailability(pod, node) for node in suitable}
    cause = match_cause(failure.message, _REASONS, "Unschedulable")
    if cause in _SOLVED_BY_ANY_NODE and "" in obstacles:
        # A taint reserves a node permanently, so that node is not the missing one.
        obstacles -= {"", "UntoleratedTaint"}
    if obstacles and "" not in obstacles:
        cause = next(each for each in _UNAVAILABLE_MESSAGES if each in obstacles)
        return replace(failure, type=cause, message=f"{_UNAVAILABLE_MESSAGES[cause]} {failure.message}")
    for resource in filter(_is_device, requests):
        # Nodes without the device report the same reason as nodes on which it is in use.
        count = re.search(rf"(\d{{1,9}}) Insufficient {re.escape(resource)}[,.]", failure.message)
        if count and int(count[1]) > sum(not _allocatable(node, resource) for node in available):
            return replace(failure, type="DeviceInUse", message=f"Every {resource} is in use by another pod.")
    return replace(failure, type=cause)


def _unavailability(pod: core_v1.Pod, node: core_v1.Node) -> str:
    """Return the problem type that describes why a node does not accept a pod, or "" if it does."""
    cordon = core_v1.Taint(key=taints.UNSCHEDULABLE, effect=taints.NO_SCHEDULE)
    keys = {
        taint.key
        for taint in (*node.spec.taints, *((cordon,) if node.spec.unschedulable else ()))
        if taints.find_untolerated_taint(
            (taint,), pod.spec.tolerations, (taints.NO_SCHEDULE, taints.NO_EXECUTE)
        )
    }
    if any(not key.startswith(FAULT_TAINT_PREFIXES) for key in keys):
        return "UntoleratedTaint"
    if keys - {cordon.key}:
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
