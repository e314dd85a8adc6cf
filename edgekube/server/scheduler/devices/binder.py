"""Allocate and reserve a pod's ResourceClaims before the pod is bound.

These are the Reserve and PreBind steps of kube-scheduler's DynamicResources plugin.
"""

import asyncio
import uuid
from collections.abc import Collection, Iterator, Mapping, Sequence

from msgspec.structs import replace

from edgekube.api.edge.resource_claims import FINALIZER, pod_resource_claims
from edgekube.api.helpers.device_taints import device_id, results_of
from edgekube.api.kinds.resource_v1 import RESOURCE_CLAIMS
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1, resource_v1
from edgekube.client.control.informer import Informers
from edgekube.client.control.writer import ObjectWriter
from edgekube.client.typed import Client
from edgekube.lib.distinct import distinct
from edgekube.lib.tasks import time_limit
from edgekube.server.scheduler.devices.allocator import AllocationError, Allocator, DeviceChoice
from edgekube.server.scheduler.devices.claim_filter import usable_claims
from edgekube.server.scheduler.devices.state import DeviceState
from edgekube.server.scheduler.node_info import NodeInfo, PodInfo
from edgekube.server.scheduler.plugins import ClusterEvent
from edgekube.server.scheduler.queue import SchedulingQueue

Claim = resource_v1.ResourceClaim
BINDING_TIMEOUT_SECONDS = 600
Configuration = resource_v1.DeviceAllocationConfiguration


def plan_reservations(
    pod: PodInfo, node: NodeInfo, *, state: DeviceState, without: Collection[str] = ()
) -> list[Claim]:
    """Return updated copies of the pod's claims, allocated on a node and reserved for the pod.

    This function does no I/O.

    Args:
        pod: The pod to schedule. Claims that are already reserved for it are omitted.
        node: The selected node.
        state: The cached devices, classes and claims.
        without: The UIDs of pods to treat as deleted, for a dry run.

    Raises:
        AllocationError: The claims cannot be allocated on this node.
    """
    claims = [
        each
        for each in usable_claims(pod, state)
        if all(user.uid != pod.uid for user in each.status.reserved_for)
    ]
    if not claims:
        return []
    allocator = Allocator([each for each in claims if each.status.allocation is None], state.classes)
    chosen = allocator.allocate(*state.of_node(node.name, node.labels, without=without))
    if chosen is None:
        raise AllocationError(f"cannot allocate all claims on {node.name}")
    user = resource_v1.ResourceClaimConsumerReference(resource="pods", name=pod.key.name, uid=pod.uid)
    planned = []
    for claim in claims:
        allocation = claim.status.allocation or allocation_result(
            [each for each in chosen if each.claim is claim], node.name, classes=state.classes
        )
        status = replace(claim.status, allocation=allocation, reserved_for=(*claim.status.reserved_for, user))
        planned.append(replace(claim, status=status))
    return planned


def is_ready(claim: Claim) -> bool:
    """Return True if all devices of a claim meet their binding conditions (KEP-5007).

    Raises:
        AllocationError: A driver reports a binding failure condition.
    """
    ready = True
    for result in results_of(claim):
        statuses = (each for each in claim.status.devices if device_id(each) == device_id(result))
        true = {one.type for each in statuses for one in each.conditions if one.status == "True"}
        if failed := true.intersection(result.binding_failure_conditions):
            raise AllocationError(
                f"device {result.device} reports the binding failure condition {min(failed)}"
            )
        ready = ready and true.issuperset(result.binding_conditions)
    return ready


class ClaimBinder:
    """Reserves ResourceClaims for pods, and releases them if a pod cannot be bound."""

    def __init__(
        self, client: Client, informers: Informers, *, state: DeviceState, queue: SchedulingQueue
    ) -> None:
        self._writer = ObjectWriter(client, informers.of(RESOURCE_CLAIMS))
        self._state = state
        self._queue = queue

    async def reserve(self, pod: PodInfo, node: NodeInfo) -> None:
        """Write the device allocations and reservations of a pod's ResourceClaims to the API.

        The devices count as allocated before the first await, so that no other pod gets them.

        Raises:
            AllocationError: The claims cannot be allocated on this node.
            StatusError: The API server rejected an update.
        """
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

    def has_binding_conditions(self, pod: PodInfo) -> bool:
        """Return True if a driver must prepare one of the pod's devices before the pod is bound."""
        return any(
            result.binding_conditions for claim in self._claims_of(pod) for result in results_of(claim)
        )

    async def wait_until_ready(self, pod: PodInfo) -> None:
        """Wait until the pod's devices meet their binding conditions.

        Raises:
            AllocationError: A device failed or timed out. The reservations have been released.
        """
        try:
            async with time_limit(BINDING_TIMEOUT_SECONDS):
                while not all(map(is_ready, self._claims_of(pod))):  # noqa: ASYNC110 - rare, and reads only memory
                    await asyncio.sleep(0.5)
        except (TimeoutError, AllocationError) as error:
            await self.release(pod)
            raise AllocationError(str(error) or "device binding timeout") from error

    def _claims_of(self, pod: PodInfo) -> Iterator[Claim]:
        return filter(None, map(self._state.claims.get, pod_resource_claims(pod.pod).values()))

    async def release(self, pod: PodInfo) -> None:
        """Remove an unschedulable pod's reservations from its ResourceClaims.

        A failed attempt to bind the pod can leave reservations behind. They would restrict the pod to the
        node that was selected in that attempt.
        """
        for key in pod_resource_claims(pod.pod).values():
            claim = self._state.claims.get(key)
            if claim is None or pod.uid not in self._queue:
                continue
            others = tuple(each for each in claim.status.reserved_for if each.uid != pod.uid)
            if others != claim.status.reserved_for:
                await self._writer.update(
                    replace(claim, status=replace(claim.status, reserved_for=others)), subresource="status"
                )


def allocation_result(
    chosen: Sequence[DeviceChoice], node: str, *, classes: Mapping[str, resource_v1.DeviceClass]
) -> resource_v1.AllocationResult:
    """Build the allocation result for one ResourceClaim.

    Args:
        chosen: The devices that were chosen for the claim.
        node: The name of the node on which they were chosen.
        classes: The DeviceClasses by name, which contribute driver configuration.
    """
    devices = resource_v1.DeviceAllocationResult(
        results=tuple(map(_result, chosen)), config=tuple(_configurations(chosen, classes))
    )
    return resource_v1.AllocationResult(devices=devices, node_selector=_node_selector(chosen, node))


def _result(choice: DeviceChoice) -> resource_v1.DeviceRequestAllocationResult:
    spec = choice.device.spec
    name = choice.device.id
    consumed = choice.share.consumed
    share = uuid.uuid5(uuid.NAMESPACE_OID, choice.claim.metadata.uid + choice.request)
    return resource_v1.DeviceRequestAllocationResult(
        request=choice.request,
        driver=name.driver,
        pool=name.pool,
        device=name.device,
        admin_access=choice.admin_access or None,
        tolerations=choice.alternative.tolerations,
        share_id="" if consumed is None else str(share),
        consumed_capacity=dict(consumed or {}),
        binding_conditions=spec.binding_conditions,
        binding_failure_conditions=spec.binding_failure_conditions,
    )


def _configurations(
    chosen: Sequence[DeviceChoice], classes: Mapping[str, resource_v1.DeviceClass]
) -> Iterator[Configuration]:
    """Yield the driver configurations from the DeviceClasses and then from the ResourceClaim.

    Later configurations take priority.
    """
    class_of = {each.request: each.alternative.device_class_name for each in chosen}
    for name in dict.fromkeys(class_of.values()):
        requests = tuple(request for request, used in class_of.items() if used == name)
        for config in classes[name].spec.config:
            yield Configuration(source="FromClass", requests=requests, opaque=config.opaque)
    device_claim = chosen[0].claim.spec.devices if chosen else None
    for claim_config in device_claim.config if device_claim else ():
        if any(each.is_among(claim_config.requests) for each in chosen):
            yield Configuration(
                source="FromClaim", requests=claim_config.requests, opaque=claim_config.opaque
            )


def _node_selector(chosen: Sequence[DeviceChoice], node: str) -> core_v1.NodeSelector | None:
    """Return a selector for the nodes that can use all the chosen devices.

    Return None if every node can use them.
    """
    selectors = filter(None, (each.device.node_selector for each in chosen))
    terms = [term for selector in selectors for term in selector.node_selector_terms]
    if any(each.device.node_name or each.device.spec.binds_to_node for each in chosen):
        by_name = core_v1.NodeSelectorRequirement(key="metadata.name", operator="In", values=(node,))
        terms = [core_v1.NodeSelectorTerm(match_fields=(by_name,))]
    merged = core_v1.NodeSelectorTerm(
        match_expressions=tuple(distinct(one for term in terms for one in term.match_expressions)),
        match_fields=tuple(distinct(one for term in terms for one in term.match_fields)),
    )
    return core_v1.NodeSelector(node_selector_terms=(merged,)) if terms else None
