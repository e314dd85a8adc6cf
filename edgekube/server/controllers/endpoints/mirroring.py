"""Mirrors user-created Endpoints objects to EndpointSlices (KEP-752).

Only the Endpoints of Services without a selector are mirrored. The skip-mirror label turns mirroring off.
"""

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from edgekube.api.helpers.endpoint_slices import MANAGED_BY_LABEL, SERVICE_NAME_LABEL
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import discovery_v1 as discovery
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, discovery_v1, meta_v1
from edgekube.client.control.index import Index
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.controllers.context import ControllerContext
from edgekube.server.controllers.controller_refs import controller_reference
from edgekube.server.controllers.endpoints.plan import SKIP_MIRROR, Plan, Slice, pack_slices
from edgekube.server.controllers.endpoints.pod_endpoints import Ports

MANAGER = "endpointslicemirroring-controller.k8s.io"
LEADER = "control-plane.alpha.kubernetes.io/leader"
MAX_ENDPOINTS_PER_SUBSET = 1000
"""The maximum number of addresses that are mirrored per subset. The rest are ignored."""
DesiredEndpoints = Mapping[tuple[str, Ports], Mapping[tuple[str, ...], discovery_v1.Endpoint]]
"""Endpoints grouped by address family and ports, and then keyed by their addresses."""


def should_mirror(endpoints: core_v1.Endpoints | None, service: core_v1.Service | None) -> bool:
    """Return whether an Endpoints object should be mirrored to EndpointSlices."""
    if endpoints is None or service is None or endpoints.metadata.deletion_timestamp:
        return False
    meta = endpoints.metadata
    return (
        not service.spec.selector
        and meta.labels.get(SKIP_MIRROR) != "true"
        and LEADER not in meta.annotations
    )


def desired_endpoints(endpoints: core_v1.Endpoints) -> DesiredEndpoints:
    """Convert an Endpoints object to the endpoints that its mirrored EndpointSlices should have."""
    grouped: dict[tuple[str, Ports], dict[tuple[str, ...], discovery_v1.Endpoint]] = {}
    for subset in endpoints.subsets:
        ports = tuple(
            discovery_v1.EndpointPort(
                name=port.name,
                port=port.port,
                protocol=port.protocol or "TCP",
                app_protocol=port.app_protocol,
            )
            for port in subset.ports
        )
        addresses = [(address, True) for address in subset.addresses]
        addresses += [(address, False) for address in subset.not_ready_addresses]
        for address, ready in addresses[:MAX_ENDPOINTS_PER_SUBSET]:
            family = "IPv6" if ":" in address.ip else "IPv4"
            endpoint = discovery_v1.Endpoint(
                addresses=(address.ip,),
                conditions=discovery_v1.EndpointConditions(ready=ready),
                hostname=address.hostname,
                node_name=address.node_name,
                target_ref=address.target_ref,
            )
            grouped.setdefault((family, ports), {})[endpoint.addresses] = endpoint
    return grouped


def plan(endpoints: core_v1.Endpoints, existing: Sequence[Slice]) -> Plan:
    """Decide which EndpointSlices to create, update and delete to mirror an Endpoints object."""
    unused = {endpoint_slice.metadata.name: endpoint_slice for endpoint_slice in existing}
    create: list[Slice] = []
    update: list[Slice] = []
    for (family, ports), desired in desired_endpoints(endpoints).items():
        slices = [
            endpoint_slice
            for endpoint_slice in existing
            if (endpoint_slice.address_type, endpoint_slice.ports) == (family, ports)
        ]
        groups = pack_slices(dict(desired), slices)
        for endpoint_slice, group in zip(slices, groups, strict=False):
            if group:
                del unused[endpoint_slice.metadata.name]
                updated = _with_endpoints(endpoint_slice, endpoints, group)
                update += [updated] if updated != endpoint_slice else []
        for group in groups[len(slices) :]:
            meta = meta_v1.ObjectMeta(
                generate_name=f"{endpoints.metadata.name}-",
                namespace=endpoints.metadata.namespace,
                owner_references=(controller_reference(endpoints),),
            )
            create.append(
                _with_endpoints(Slice(metadata=meta, address_type=family, ports=ports), endpoints, group)
            )
    return Plan(tuple(create), tuple(update), tuple(unused.values()))


def _with_endpoints(
    endpoint_slice: Slice, endpoints: core_v1.Endpoints, group: tuple[discovery_v1.Endpoint, ...]
) -> Slice:
    labels = {
        **endpoints.metadata.labels,
        SERVICE_NAME_LABEL: endpoints.metadata.name,
        MANAGED_BY_LABEL: MANAGER,
    }
    meta = msgspec.structs.replace(endpoint_slice.metadata, labels=labels)
    return msgspec.structs.replace(endpoint_slice, metadata=meta, endpoints=group)


class EndpointSliceMirroringReconciler:
    """Mirrors user-created Endpoints objects to EndpointSlices."""

    def __init__(self, context: ControllerContext) -> None:
        self.services = context.informers.of(core.SERVICES)
        self.endpoints = context.informers.of(core.ENDPOINTS)
        self.slices = context.informers.of(discovery.ENDPOINT_SLICES)
        self._writer = ObjectWriter(context.client, self.slices)
        self._slices_of = Index(self.slices, slices_key)

    async def reconcile(self, key: Key) -> float | None:
        """Update the mirrored EndpointSlices of one Endpoints object."""
        self.services.require_readable(key)
        self.endpoints.require_readable(key)
        endpoints = self.endpoints.get(key)
        existing = [
            endpoint_slice
            for endpoint_slice in self._slices_of.of(key)
            if not endpoint_slice.metadata.deletion_timestamp
        ]
        if endpoints is None or not should_mirror(endpoints, self.services.get(key)):
            planned = Plan(delete=tuple(existing))
        else:
            planned = plan(endpoints, existing)
        for endpoint_slice in planned.create:
            await self._writer.create(endpoint_slice)
        for endpoint_slice in planned.update:
            await self._writer.update(endpoint_slice)
        for endpoint_slice in planned.delete:
            await self._writer.delete(endpoint_slice)
        return None


def slices_key(endpoint_slice: Slice) -> Iterable[Key]:
    """Return a list with the key of the Endpoints object that an EndpointSlice mirrors.

    The list is empty if the slice is not a mirror.
    """
    labels = endpoint_slice.metadata.labels
    if labels.get(MANAGED_BY_LABEL) != MANAGER or SERVICE_NAME_LABEL not in labels:
        return []
    return [Key(endpoint_slice.metadata.namespace, labels[SERVICE_NAME_LABEL])]


def build(context: ControllerContext) -> Controller[Key]:
    """Create the EndpointSlice mirroring controller."""
    reconciler = EndpointSliceMirroringReconciler(context)
    controller = Controller("endpointslicemirroring", reconciler)
    controller.watch(reconciler.endpoints, lambda endpoints: [key_of(endpoints)])
    controller.watch(reconciler.services, lambda service: [] if service.spec.selector else [key_of(service)])
    controller.watch(reconciler.slices, slices_key)
    return controller
