"""Computes the EndpointSlices (KEP-752) and the Endpoints object of a Service.

The functions in this module do no I/O.
"""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter

import msgspec

from edgekube.api.helpers.endpoint_slices import MANAGED_BY_LABEL, SERVICE_NAME_LABEL
from edgekube.api.types import core_v1, discovery_v1, meta_v1
from edgekube.server.controllers.controller_refs import controller_reference
from edgekube.server.controllers.endpoints.pod_endpoints import PodEndpoint, Ports

MAX_ENDPOINTS_PER_SLICE = 100
"""The maximum number of endpoints in an EndpointSlice (--max-endpoints-per-slice in Kubernetes)."""
MAX_ENDPOINTS = 1000
"""The maximum number of addresses in an Endpoints object."""
MANAGER = "endpointslice-controller.k8s.io"
HEADLESS = "service.kubernetes.io/headless"
SKIP_MIRROR = "endpointslice.kubernetes.io/skip-mirror"
ENDPOINTS_MANAGED_BY = "endpoints.kubernetes.io/managed-by"
ENDPOINTS_MANAGER = "endpoint-controller"

Slice = discovery_v1.EndpointSlice


@dataclass(frozen=True, slots=True)
class Plan:
    """The EndpointSlices to create, update and delete."""

    create: tuple[Slice, ...] = ()
    update: tuple[Slice, ...] = ()
    delete: tuple[Slice, ...] = ()


def plan(
    service: core_v1.Service, backends: Sequence[PodEndpoint], existing: Sequence[Slice], family: str
) -> Plan:
    """Decide how to change a Service's EndpointSlices for one address family.

    Args:
        service: The Service.
        backends: The endpoints that the slices should contain.
        existing: The Service's slices of this family that this controller manages.
        family: "IPv4" or "IPv6".
    """
    desired: dict[Ports, dict[tuple[str, ...], discovery_v1.Endpoint]] = {}
    for ports, same_ports in groupby(backends, attrgetter("ports")):
        desired.setdefault(ports, {}).update({each.endpoint.addresses: each.endpoint for each in same_ports})
    create: list[Slice] = []
    update: list[Slice] = []
    delete: list[Slice] = []
    by_ports: dict[Ports, list[Slice]] = {}
    for endpoint_slice in existing:
        by_ports.setdefault(endpoint_slice.ports, []).append(endpoint_slice)
    for ports in [*desired, *(ports for ports in by_ports if ports not in desired)]:
        slices = by_ports.get(ports, [])
        groups = pack_slices(desired.get(ports, {}), slices)
        for endpoint_slice, endpoints in zip(slices, groups, strict=False):
            if not endpoints:
                delete.append(endpoint_slice)
            elif (updated := _updated_slice(service, endpoint_slice, endpoints)) != endpoint_slice:
                update.append(updated)
        create += [_new_slice(service, ports, endpoints, family) for endpoints in groups[len(slices) :]]
    if not desired:
        return _placeholder(service, existing, family)
    return Plan(tuple(create), tuple(update), tuple(delete))


def plan_removals(backends: Iterable[PodEndpoint], existing: Sequence[Slice]) -> Plan:
    """Return only the updates that remove the addresses of former pods, which no size limit refuses."""
    current = {each.endpoint.addresses for each in backends}
    update = []
    for endpoint_slice in existing:
        kept = tuple(each for each in endpoint_slice.endpoints if each.addresses in current)
        if kept != endpoint_slice.endpoints:
            update.append(msgspec.structs.replace(endpoint_slice, endpoints=kept))
    return Plan(update=tuple(update))


def pack_slices(
    desired: dict[tuple[str, ...], discovery_v1.Endpoint], slices: Sequence[Slice]
) -> list[tuple[discovery_v1.Endpoint, ...]]:
    """Distribute endpoints over EndpointSlices so that few slices have to be written.

    An existing endpoint stays in its slice. New endpoints go first to slices that change anyway, and then to
    the fullest slices that have room.

    Returns:
        The endpoints for each existing slice, in order, followed by the endpoints for each new slice.
    """
    unassigned = dict(desired)
    groups: list[list[discovery_v1.Endpoint]] = []
    for endpoint_slice in slices:
        retained = [
            unassigned.pop(e.addresses) for e in endpoint_slice.endpoints if e.addresses in unassigned
        ]
        groups.append(retained)
    added = list(unassigned.values())
    with_room = [pair for pair in zip(groups, slices, strict=True) if len(pair[0]) < MAX_ENDPOINTS_PER_SLICE]
    for group, _slice in sorted(
        with_room, key=lambda pair: (tuple(pair[0]) == pair[1].endpoints, -len(pair[0]))
    ):
        # Skip empty slices in this pass, so that they can be deleted if the others have enough room.
        while added and 0 < len(group) < MAX_ENDPOINTS_PER_SLICE:
            group.append(added.pop(0))
    for group in groups:
        while added and len(group) < MAX_ENDPOINTS_PER_SLICE:
            group.append(added.pop(0))
    while added:
        groups.append(added[:MAX_ENDPOINTS_PER_SLICE])
        added = added[MAX_ENDPOINTS_PER_SLICE:]
    return [tuple(group) for group in groups]


def _placeholder(service: core_v1.Service, existing: Sequence[Slice], family: str) -> Plan:
    """Return the changes that leave a Service with exactly one empty EndpointSlice.

    The empty slice shows clients that the Service was processed and has no endpoints.
    """
    if not existing:
        return Plan(create=(_new_slice(service, (), (), family),))
    first, *others = existing
    empty = msgspec.structs.replace(_updated_slice(service, first, ()), ports=())
    return Plan(update=(empty,) if empty != first else (), delete=tuple(others))


def _new_slice(
    service: core_v1.Service, ports: Ports, endpoints: tuple[discovery_v1.Endpoint, ...], family: str
) -> Slice:
    return Slice(
        metadata=meta_v1.ObjectMeta(
            generate_name=f"{service.metadata.name}-",
            namespace=service.metadata.namespace,
            labels=slice_labels(service),
            owner_references=(controller_reference(service),),
        ),
        address_type=family,
        endpoints=endpoints,
        ports=ports,
    )


def _updated_slice(
    service: core_v1.Service, endpoint_slice: Slice, endpoints: tuple[discovery_v1.Endpoint, ...]
) -> Slice:
    meta = msgspec.structs.replace(endpoint_slice.metadata, labels=slice_labels(service))
    return msgspec.structs.replace(endpoint_slice, metadata=meta, endpoints=endpoints)


def is_headless(service: core_v1.Service) -> bool:
    """Return whether a Service is headless, which means that its `clusterIP` is "None"."""
    return service.spec.cluster_ip == "None"


def slice_labels(service: core_v1.Service) -> dict[str, str]:
    """Return the labels for a Service's EndpointSlices."""
    labels = {**service.metadata.labels, SERVICE_NAME_LABEL: service.metadata.name, MANAGED_BY_LABEL: MANAGER}
    labels.pop(HEADLESS, None)
    return {**labels, HEADLESS: ""} if is_headless(service) else labels


def endpoints_object(
    service: core_v1.Service, backends: Iterable[PodEndpoint], existing: core_v1.Endpoints | None
) -> core_v1.Endpoints:
    """Build the legacy Endpoints object of a Service, for clients that do not use EndpointSlices.

    Args:
        service: The Service.
        backends: Its endpoints. Only the first `MAX_ENDPOINTS` are included.
        existing: The current Endpoints object, whose metadata is reused, or None if there is none.
    """
    labels = {
        **service.metadata.labels,
        SKIP_MIRROR: "true",
        ENDPOINTS_MANAGED_BY: ENDPOINTS_MANAGER,
    }
    if is_headless(service):
        labels[HEADLESS] = ""
    base = (
        existing.metadata
        if existing
        else meta_v1.ObjectMeta(name=service.metadata.name, namespace=service.metadata.namespace)
    )
    return core_v1.Endpoints(
        metadata=msgspec.structs.replace(base, labels=labels),
        subsets=tuple(_subsets(list(backends)[:MAX_ENDPOINTS])),
    )


def _subsets(backends: Iterable[PodEndpoint]) -> Iterator[core_v1.EndpointSubset]:
    groups: dict[Ports, tuple[list[core_v1.EndpointAddress], list[core_v1.EndpointAddress]]] = {}
    for backend in backends:
        conditions = backend.endpoint.conditions
        assert conditions is not None
        if conditions.terminating and not conditions.ready:
            continue
        ready, unready = groups.setdefault(backend.ports, ([], []))
        (ready if conditions.ready else unready).append(_address(backend.endpoint))
    for ports, (ready, unready) in groups.items():
        yield core_v1.EndpointSubset(
            addresses=tuple(ready),
            not_ready_addresses=tuple(unready),
            ports=tuple(
                core_v1.EndpointPort(
                    name=p.name, port=p.port or 0, protocol=p.protocol, app_protocol=p.app_protocol
                )
                for p in ports
            ),
        )


def _address(endpoint: discovery_v1.Endpoint) -> core_v1.EndpointAddress:
    return core_v1.EndpointAddress(
        ip=endpoint.addresses[0],
        hostname=endpoint.hostname,
        node_name=endpoint.node_name,
        target_ref=endpoint.target_ref,
    )
