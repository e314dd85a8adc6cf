"""EndpointSlice controller; it also writes the older Endpoints objects (pkg/controller/endpointslice, endpoint)."""

import math
from collections.abc import Sequence

import msgspec

from edgekube.api.errors import AlreadyExists
from edgekube.api.helpers.endpoint_slices import MANAGED_BY_LABEL, service_keys
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import discovery_v1 as discovery
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.control.index import Index
from edgekube.control.reconcile import Controller
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.endpoints import topology_hints
from edgekube.controllers.endpoints.plan import (
    ENDPOINTS_MANAGED_BY,
    ENDPOINTS_MANAGER,
    MANAGER,
    MAX_ENDPOINTS,
    MAX_ENDPOINTS_PER_SLICE,
    Plan,
    endpoints_object,
    plan,
)
from edgekube.controllers.endpoints.pod_endpoints import PodEndpoint
from edgekube.controllers.endpoints.selected_pods import SelectedPods

WORKERS = 2
MIRRORED_PER_SECOND = 100
"""An Endpoints object is written whole: one of 1,000 addresses every 10 s at most."""


class EndpointSliceReconciler:
    """Writes the EndpointSlices and Endpoints of each Service with a selector."""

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
        self._mirror_due: dict[Key, float] = {}
        self._slices_of = Index(self.slices, service_keys)

    async def reconcile(self, key: Key) -> float | None:
        """Update the slices of one Service."""
        service = self.services.get(key)
        existing = [s for s in self._slices_of.of(key) if s.metadata.labels.get(MANAGED_BY_LABEL) == MANAGER]
        if service is None:
            await self._forget(key)
            return None
        if service.metadata.deletion_timestamp:
            return None
        if not service.spec.selector or service.spec.type == "ExternalName":
            for piece in existing if service.spec.type == "ExternalName" else ():
                await self._slice_writer.delete(piece)
            return None
        families = service.spec.ip_families or ("IPv4",)
        again = None
        for number, family in enumerate(families):
            found = self.selected.endpoints(service, family)
            if topology_hints.is_topology_aware(service):
                found = topology_hints.add_topology_hints(found, topology_hints.zone_cpu_ratios(self.nodes))
            mine = [s for s in existing if s.address_type == family and not s.metadata.deletion_timestamp]
            await self._write(plan(service, found, mine, family))
            if number == 0:
                again = await self._mirror_when_due(service, found)
        for piece in existing:
            if piece.address_type not in families:
                await self._slice_writer.delete(piece)
        return again

    async def _write(self, decided: Plan) -> None:
        for piece in decided.create:
            await self._slice_writer.create(piece)
        for piece in decided.update:
            await self._slice_writer.update(piece)
        for piece in decided.delete:
            await self._slice_writer.delete(piece)

    async def _mirror_when_due(self, service: core_v1.Service, found: Sequence[PodEndpoint]) -> float | None:
        """Write the Endpoints object, or return the seconds until that is due."""
        key = key_of(service)
        is_large = len(found) > MAX_ENDPOINTS_PER_SLICE
        if is_large and (wait := self._mirror_due.get(key, -math.inf) - self._tick()) > 0:
            return wait
        before = self.endpoints.get(key)
        await self._mirror(endpoints_object(service, found, before))
        if is_large and self.endpoints.get(key) is not before:
            self._mirror_due[key] = self._tick() + min(len(found), MAX_ENDPOINTS) / MIRRORED_PER_SECOND
        return None

    async def _mirror(self, desired: core_v1.Endpoints) -> None:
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

    async def _forget(self, key: Key) -> None:
        """Delete the Endpoints of a deleted Service; garbage collection deletes its slices."""
        self._mirror_due.pop(key, None)
        left = self.endpoints.get(key)
        if left is not None and left.metadata.labels.get(ENDPOINTS_MANAGED_BY) == ENDPOINTS_MANAGER:
            await self._endpoints_writer.delete(left)


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller."""
    logic = EndpointSliceReconciler(context)
    controller = Controller("endpointslice", logic, workers=WORKERS)
    controller.watch(logic.services, lambda service: [key_of(service)])
    selected = logic.selected
    controller.watch(logic.pods, selected.services_of, size=selected.count)
    controller.watch(logic.slices, service_keys, size=selected.count)
    controller.watch(logic.endpoints, lambda endpoints: [key_of(endpoints)], size=selected.count)
    controller.wait_for(logic.nodes)

    def node_changed(old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        for key in selected.node_changed(old, new):
            controller.gather(key, selected.count(key))

    logic.nodes.subscribe(node_changed)
    return controller
