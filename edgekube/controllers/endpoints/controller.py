"""EndpointSlice controller; it also writes the older Endpoints objects (pkg/controller/endpointslice, endpoint)."""

from collections.abc import Iterable, Sequence

import msgspec

from edgekube.api.errors import AlreadyExists
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import discovery_v1 as discovery
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, discovery_v1
from edgekube.control.index import Index, namespace_of
from edgekube.control.reconcile import Controller
from edgekube.control.selectors import has_labels
from edgekube.control.writer import ObjectWriter
from edgekube.controllers.context import ControllerContext
from edgekube.controllers.endpoints import topology_hints
from edgekube.controllers.endpoints.plan import (
    ENDPOINTS_MANAGED_BY,
    ENDPOINTS_MANAGER,
    MANAGED_BY,
    MANAGER,
    SERVICE_NAME,
    Plan,
    endpoints_object,
    plan,
)  # fmt: skip
from edgekube.controllers.endpoints.pod_endpoints import ZONE, pod_endpoints, unreachable_nodes

WORKERS = 2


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
        self._pods_in = context.informers.index(core.PODS, namespace_of)
        self._services_in = Index(self.services, namespace_of)
        self._slices_of = Index(self.slices, _service_of)

    def keys_of_pod(self, pod: core_v1.Pod) -> Iterable[Key]:
        """Return the keys of the Services that select a pod."""
        if not pod.spec.node_name:
            return
        for service in self._services_in.of(pod.metadata.namespace):
            if service.spec.selector and has_labels(service.spec.selector, pod.metadata.labels):
                yield key_of(service)

    def every_key(self, _: object) -> Iterable[Key]:
        """Return the keys of all Services, to reconcile when a node changes."""
        return [key_of(service) for service in self.services]

    async def reconcile(self, key: Key) -> float | None:
        """Update the slices of one Service."""
        service = self.services.get(key)
        existing = [s for s in self._slices_of.of(key) if s.metadata.labels.get(MANAGED_BY) == MANAGER]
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
        pods = self._pods_in.of(key.namespace)
        nodes = {node.metadata.name: node for node in self.nodes}
        silent = unreachable_nodes(nodes.values())
        for number, family in enumerate(families):
            found = pod_endpoints(service, pods, nodes, family, unreachable=silent)
            if topology_hints.is_topology_aware(service):
                found = topology_hints.add_topology_hints(
                    found, topology_hints.zone_cpu_ratios(nodes.values())
                )
            mine = [s for s in existing if s.address_type == family and not s.metadata.deletion_timestamp]
            await self._write(plan(service, found, mine, family))
            if number == 0:
                await self._mirror(endpoints_object(service, found, self.endpoints.get(key)))
        for piece in existing:
            if piece.address_type not in families:
                await self._slice_writer.delete(piece)
        return None

    async def _write(self, decided: Plan) -> None:
        for piece in decided.create:
            await self._slice_writer.create(piece)
        for piece in decided.update:
            await self._slice_writer.update(piece)
        for piece in decided.delete:
            await self._slice_writer.delete(piece)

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
        left = self.endpoints.get(key)
        if left is not None and left.metadata.labels.get(ENDPOINTS_MANAGED_BY) == ENDPOINTS_MANAGER:
            await self._endpoints_writer.delete(left)


def _service_of(piece: discovery_v1.EndpointSlice) -> Sequence[Key]:
    name = piece.metadata.labels.get(SERVICE_NAME)
    return [Key(piece.metadata.namespace, name)] if name else []


def _node_state(node: core_v1.Node | None) -> tuple[bool, str, float]:
    """Return what endpoints depend on: whether the node is unreachable, its zone, and its allocatable CPU."""
    if node is None:
        return False, "", 0
    silent = any(c.type == "Ready" and c.status == "Unknown" for c in node.status.conditions)
    amount = topology_hints.allocatable_millicores(node) if topology_hints.is_worker(node) else 0
    return silent, node.metadata.labels.get(ZONE, ""), amount


def build(context: ControllerContext) -> Controller[Key]:
    """Return the controller."""
    logic = EndpointSliceReconciler(context)
    controller = Controller("endpointslice", logic, workers=WORKERS)
    controller.watch(logic.services, lambda service: [key_of(service)])
    controller.watch(logic.pods, logic.keys_of_pod)
    controller.watch(logic.slices, _service_of)
    controller.watch(logic.endpoints, lambda endpoints: [key_of(endpoints)])
    controller.watch(logic.nodes, lambda _node: ())

    def node_changed(old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        # Heartbeats must not reconcile every Service.
        if _node_state(old) != _node_state(new):
            for key in logic.every_key(None):
                controller.queue.add(key)

    logic.nodes.subscribe(node_changed)
    return controller
