"""Writes the EndpointSlices of Services, and the legacy Endpoints objects.

It combines Kubernetes' pkg/controller/endpointslice and pkg/controller/endpoint.
"""

import math
from collections.abc import Sequence
from dataclasses import replace

import msgspec

from edgekube.api.errors import AlreadyExists, Forbidden, Invalid
from edgekube.api.helpers.endpoint_slices import MANAGED_BY_LABEL, service_keys
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import discovery_v1 as discovery
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.index import Index
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.endpoints import topology_hints
from edgekube.server.controllers.endpoints.plan import (
    ENDPOINTS_MANAGED_BY,
    ENDPOINTS_MANAGER,
    MANAGER,
    MAX_ENDPOINTS,
    MAX_ENDPOINTS_PER_SLICE,
    Plan,
    Slice,
    endpoints_object,
    plan,
    plan_removals,
)
from edgekube.server.controllers.endpoints.pod_endpoints import PodEndpoint
from edgekube.server.controllers.endpoints.selected_pods import SelectedPods

WORKERS = 2
ENDPOINTS_ADDRESSES_PER_SECOND = 100
"""The rate limit for writing a large Endpoints object, in addresses per second.

The object is always written in full, so one with 1,000 addresses is written at most every 10 seconds.
"""


class EndpointSliceReconciler:
    """Writes the EndpointSlices and Endpoints of each Service that has a selector."""

    def __init__(self, context: ControllerContext) -> None:
        self.services = context.informers.of(core.SERVICES)
        self.pods = context.informers.of(core.PODS)
        self.nodes = context.informers.of(core.NODES)
        self.slices = context.informers.of(discovery.ENDPOINT_SLICES)
        self.endpoints = context.informers.of(core.ENDPOINTS)
        self._slice_writer = ObjectWriter(context.client, self.slices)
        self._endpoints_writer = ObjectWriter(context.client, self.endpoints)
        self.selected = SelectedPods(context.informers)
        self._tick = context.tick
        self._next_endpoints_write: dict[Key, float] = {}
        self._slices_of = Index(self.slices, service_keys)

    async def reconcile(self, key: Key) -> float | None:
        """Update the EndpointSlices and Endpoints of one Service."""
        service = self.services.get(key)
        existing = self._managed_slices(key)
        if service is None:
            self.services.require_readable(key)
            await self._delete_endpoints(key)
            return None
        # Endpoints that are no longer updated would lead to the pods that get these addresses next, in any
        # namespace. They are therefore removed with the selector, and updated during a deletion.
        if not service.spec.selector or service.spec.type == "ExternalName":
            for endpoint_slice in existing:
                await self._slice_writer.delete(endpoint_slice)
            return None
        is_deleted = bool(service.metadata.deletion_timestamp)
        families = service.spec.ip_families or ("IPv4",)
        requeue_after = None
        for number, family in enumerate(families):
            backends = self.selected.endpoints(service, family)
            if topology_hints.is_topology_aware(service):
                backends = topology_hints.add_topology_hints(
                    backends, topology_hints.zone_cpu_ratios(self.nodes)
                )
            family_slices = [
                s for s in existing if s.address_type == family and not s.metadata.deletion_timestamp
            ]
            planned = plan(service, backends, family_slices, family)
            try:
                await self._write(replace(planned, create=()) if is_deleted else planned)
            except (Forbidden, Invalid):
                # A user can cause this, for example by filling the namespace.
                current = [each for name in families for each in self.selected.endpoints(service, name)]
                await self._write(plan_removals(current, self._managed_slices(key)))
                raise
            if number == 0 and not is_deleted:
                requeue_after = await self._write_endpoints_when_due(service, backends)
        for endpoint_slice in existing:
            if endpoint_slice.address_type not in families:
                await self._slice_writer.delete(endpoint_slice)
        return requeue_after

    def _managed_slices(self, key: Key) -> list[Slice]:
        return [s for s in self._slices_of.of(key) if s.metadata.labels.get(MANAGED_BY_LABEL) == MANAGER]

    async def _write(self, planned: Plan) -> None:
        for endpoint_slice in planned.create:
            await self._slice_writer.create(endpoint_slice)
        for endpoint_slice in planned.update:
            await self._slice_writer.update(endpoint_slice)
        for endpoint_slice in planned.delete:
            await self._slice_writer.delete(endpoint_slice)

    async def _write_endpoints_when_due(
        self, service: core_v1.Service, backends: Sequence[PodEndpoint]
    ) -> float | None:
        """Write a Service's Endpoints object, unless the write must be delayed.

        Writes are rate limited for Services that have many endpoints.

        Returns:
            The seconds until the write is allowed, or None if it was not delayed.
        """
        key = key_of(service)
        is_large = len(backends) > MAX_ENDPOINTS_PER_SLICE
        if is_large and (wait := self._next_endpoints_write.get(key, -math.inf) - self._tick()) > 0:
            return wait
        before = self.endpoints.get(key)
        await self._write_endpoints(endpoints_object(service, backends, before))
        if is_large and self.endpoints.get(key) is not before:
            self._next_endpoints_write[key] = (
                self._tick() + min(len(backends), MAX_ENDPOINTS) / ENDPOINTS_ADDRESSES_PER_SECOND
            )
        return None

    async def _write_endpoints(self, desired: core_v1.Endpoints) -> None:
        existing = self.endpoints.get(key_of(desired))
        if existing is None:
            try:
                await self._endpoints_writer.create(desired)
            except AlreadyExists:
                await self._endpoints_writer.get_live(key_of(desired))
        elif existing != desired:
            await self._endpoints_writer.update(
                msgspec.structs.replace(existing, metadata=desired.metadata, subsets=desired.subsets)
            )

    async def _delete_endpoints(self, key: Key) -> None:
        """Delete the Endpoints of a deleted Service. The garbage collector deletes its EndpointSlices."""
        self._next_endpoints_write.pop(key, None)
        leftover = self.endpoints.get(key)
        if leftover is not None and leftover.metadata.labels.get(ENDPOINTS_MANAGED_BY) == ENDPOINTS_MANAGER:
            await self._endpoints_writer.delete(leftover)


def build(context: ControllerContext) -> Controller[Key]:
    """Create the EndpointSlice controller."""
    reconciler = EndpointSliceReconciler(context)
    controller = Controller("endpointslice", reconciler, workers=WORKERS)
    controller.watch(reconciler.services, lambda service: [key_of(service)])
    selected = reconciler.selected
    controller.watch(reconciler.pods, selected.services_of, size=selected.count)
    controller.watch(reconciler.slices, service_keys, size=selected.count)
    controller.watch(reconciler.endpoints, lambda endpoints: [key_of(endpoints)], size=selected.count)
    controller.wait_for(reconciler.nodes)

    def node_changed(old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        for key in selected.node_changed(old, new):
            controller.add_batched(key, selected.count(key))

    reconciler.nodes.subscribe(node_changed)
    return controller
