"""Writes allocations and reservations of a pod's claims before the pod is bound (Reserve and PreBind)."""

import uuid
from collections.abc import Sequence

from msgspec.structs import replace

from edgekube.api.devices import DRIVER
from edgekube.api.kinds.resource_v1 import RESOURCE_CLAIMS
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1, resource_v1
from edgekube.client.typed import Client
from edgekube.control.informer import Informers
from edgekube.control.resource_claims import FINALIZER, pod_resource_claims
from edgekube.control.writer import ObjectWriter
from edgekube.scheduler.devices.allocator import AllocationError, Allocator, DeviceChoice
from edgekube.scheduler.devices.claim_filter import usable_claims
from edgekube.scheduler.devices.state import DeviceState, results_of
from edgekube.scheduler.node_info import PodInfo
from edgekube.scheduler.plugins import ClusterEvent
from edgekube.scheduler.queue import SchedulingQueue

Claim = resource_v1.ResourceClaim


def plan_reservations(pod: PodInfo, node: str, *, state: DeviceState) -> list[Claim]:
    """Return the pod's claims as they have to be for it to run on `node`; raises AllocationError. Pure."""
    claims = [
        each
        for each in usable_claims(pod, state)
        if all(user.uid != pod.uid for user in each.status.reserved_for)
    ]
    if not claims:
        return []
    allocator = Allocator([each for each in claims if each.status.allocation is None], state.classes)
    chosen = allocator.allocate(state.devices.get(node, ()), set(state.taken(node)))
    if chosen is None:
        raise AllocationError(f"cannot allocate all claims on {node}")
    user = resource_v1.ResourceClaimConsumerReference(resource="pods", name=pod.key.name, uid=pod.uid)
    planned = []
    for claim in claims:
        allocation = claim.status.allocation or _allocation(
            [each for each in chosen if each.claim is claim], node
        )
        status = replace(claim.status, allocation=allocation, reserved_for=(*claim.status.reserved_for, user))
        planned.append(replace(claim, status=status))
    return planned


def _allocation(chosen: Sequence[DeviceChoice], node: str) -> resource_v1.AllocationResult:
    results = tuple(
        resource_v1.DeviceRequestAllocationResult(
            request=request, driver=DRIVER, pool=node, device=device.name,
            share_id=str(uuid.uuid5(uuid.NAMESPACE_OID, claim.metadata.uid + request)) if device.allow_multiple_allocations else "",
        )
        for claim, request, device in chosen
    )  # fmt: skip
    by_name = core_v1.NodeSelectorRequirement(key="metadata.name", operator="In", values=(node,))
    here = core_v1.NodeSelector(node_selector_terms=(core_v1.NodeSelectorTerm(match_fields=(by_name,)),))
    return resource_v1.AllocationResult(
        devices=resource_v1.DeviceAllocationResult(results=results), node_selector=here if results else None
    )


class ClaimBinder:
    """Reserves claims for pods, and gives them back for pods that find no node after all."""

    def __init__(
        self, client: Client, informers: Informers, *, state: DeviceState, queue: SchedulingQueue
    ) -> None:
        self._writer = ObjectWriter(client, informers.of(RESOURCE_CLAIMS))
        self._state, self._queue = state, queue

    async def reserve(self, pod: PodInfo, node: str) -> None:
        """Write the claims; their devices count as taken before the first await. Raises AllocationError, StatusError."""
        planned = plan_reservations(pod, node, state=self._state)
        self._state.in_flight.update({key_of(claim): results_of(claim) for claim in planned})
        try:
            for claim in planned:
                meta = claim.metadata
                if FINALIZER not in meta.finalizers:
                    patch = {
                        "resourceVersion": meta.resource_version,
                        "finalizers": [*meta.finalizers, FINALIZER],
                    }
                    meta = (await self._writer.patch(key_of(claim), {"metadata": patch})).metadata
                await self._writer.update(replace(claim, metadata=meta), subresource="status")
        finally:
            for claim in planned:
                del self._state.in_flight[key_of(claim)]
                self._queue.on_cluster_event(ClusterEvent.DEVICES)

    async def release(self, pod: PodInfo) -> None:
        """End the reservations of an unschedulable pod, which tie it to the node of a binding that failed."""
        for key in pod_resource_claims(pod.pod).values():
            claim = self._state.claims.get(key)
            if claim is None or pod.uid not in self._queue:
                continue
            others = tuple(each for each in claim.status.reserved_for if each.uid != pod.uid)
            if others != claim.status.reserved_for:
                await self._writer.update(
                    replace(claim, status=replace(claim.status, reserved_for=others)), subresource="status"
                )
