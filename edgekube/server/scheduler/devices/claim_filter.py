"""Implement the DynamicResources filter and score plugins.

A node is feasible if all of the pod's claims are, or can be, allocated on it. The functions in this module do
no I/O.
"""

from collections.abc import Sequence

from edgekube.api.edge.resource_claims import pod_resource_claims
from edgekube.api.helpers.node_affinity import matches_node_selector
from edgekube.api.types import resource_v1
from edgekube.server.scheduler.devices.allocator import AllocationError, Allocator
from edgekube.server.scheduler.devices.state import DeviceState
from edgekube.server.scheduler.filters import (
    FITS,
    NodeFilter,
    PreFilterRejected,
    Reason,
    UnschedulableAndUnresolvable,
)
from edgekube.server.scheduler.node_info import NodeInfo, PodInfo, Snapshot
from edgekube.server.scheduler.scores import NodeScore


def usable_claims(pod: PodInfo, state: DeviceState) -> list[resource_v1.ResourceClaim]:
    """Return a pod's ResourceClaims without duplicates.

    Raises:
        AllocationError: A claim is missing, is being deleted or is being allocated.
    """
    found = []
    for key in dict.fromkeys(pod_resource_claims(pod.pod).values()):
        claim = state.claims.get(key)
        if claim is None:
            raise AllocationError(f'resourceclaim "{key.name}" not found')
        if claim.metadata.deletion_timestamp:
            raise AllocationError(f'resourceclaim "{key.name}" is being deleted')
        if key in state.in_flight:
            raise AllocationError(f'resourceclaim "{key.name}" is in the process of being allocated')
        found.append(claim)
    return found


def dynamic_resources(pod: PodInfo, snapshot: Snapshot) -> NodeFilter | PreFilterRejected | None:
    """Accept only nodes that can provide the devices for the pod's ResourceClaims."""
    state = snapshot.devices
    try:
        if not (claims := usable_claims(pod, state)):
            return None
        allocator = Allocator([each for each in claims if each.status.allocation is None], state.classes)
    except AllocationError as error:
        return PreFilterRejected(str(error), "DeviceClaimInvalid")
    node_selectors = [each.status.allocation.node_selector for each in claims if each.status.allocation]
    actual_nodes = {node.name: node for node in snapshot.nodes}

    def check(node: NodeInfo) -> Sequence[str]:
        if not all(matches_node_selector(each, node.name, node.labels) for each in node_selectors if each):
            return (
                UnschedulableAndUnresolvable(
                    "resourceclaim not available on the node", "DeviceClaimUnsatisfied"
                ),
            )
        # During preemption, `node` is a copy from which the victims have been removed.
        victims = (actual_nodes[node.name].pods.keys() - node.pods.keys()) | snapshot.ended
        try:
            if allocator.allocate(*state.of_node(node.name, node.labels, without=victims)) is not None:
                return FITS
        except AllocationError as error:
            return (UnschedulableAndUnresolvable(str(error), "DeviceClaimInvalid"),)
        detail = f" (CEL runtime error: {allocator.selectors.error})" if allocator.selectors.error else ""
        cause = "DeviceClaimInvalid" if detail else "DeviceClaimUnsatisfied"
        return (Reason(f"cannot allocate all claims{detail}", cause),)

    return check


def first_available(pod: PodInfo, snapshot: Snapshot) -> NodeScore | None:
    """Score a node by which `firstAvailable` alternatives of the pod's claims it can satisfy.

    An earlier alternative gives a lower score, and a lower score is better (KEP-4816).
    """
    if not pod.pod.spec.resource_claims:
        return None
    state = snapshot.devices
    known = filter(None, map(state.claims.get, dict.fromkeys(pod_resource_claims(pod.pod).values())))
    claims = [each for each in known if each.status.allocation is None]
    if not any(
        one.first_available for each in claims if each.spec.devices for one in each.spec.devices.requests
    ):
        return None
    allocator = Allocator(claims, state.classes)

    def measure(node: NodeInfo) -> float:
        chosen = allocator.allocate(*state.of_node(node.name, node.labels)) or ()
        return sum({(each.claim.metadata.name, each.request): each.rank for each in chosen}.values())

    return measure
