"""Plan of a Service's EndpointSlices (KEP-752) and its Endpoints object. Pure."""

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from operator import attrgetter

import msgspec

from edgekube.api.helpers.endpoint_slices import MANAGED_BY_LABEL, SERVICE_NAME_LABEL
from edgekube.api.types import core_v1, discovery_v1, meta_v1
from edgekube.controllers.controller_refs import controller_reference
from edgekube.controllers.endpoints.pod_endpoints import PodEndpoint, Ports

MAX_ENDPOINTS_PER_SLICE = 100
"""Endpoints in a slice at most (--max-endpoints-per-slice)."""
MAX_ENDPOINTS = 1000
"""Addresses in an Endpoints object at most."""
MANAGER = "endpointslice-controller.k8s.io"
HEADLESS = "service.kubernetes.io/headless"
SKIP_MIRROR = "endpointslice.kubernetes.io/skip-mirror"
ENDPOINTS_MANAGED_BY = "endpoints.kubernetes.io/managed-by"
ENDPOINTS_MANAGER = "endpoint-controller"

Slice = discovery_v1.EndpointSlice


@dataclass(frozen=True, slots=True)
class Plan:
    """Slices to create, update and delete."""

    create: tuple[Slice, ...] = ()
    update: tuple[Slice, ...] = ()
    delete: tuple[Slice, ...] = ()


def plan(
    service: core_v1.Service, backends: Sequence[PodEndpoint], existing: Sequence[Slice], family: str
) -> Plan:
    """Plan the slices of one address family; `existing` are those that this controller manages."""
    wanted: dict[Ports, dict[tuple[str, ...], discovery_v1.Endpoint]] = {}
    for ports, alike in groupby(backends, attrgetter("ports")):
        wanted.setdefault(ports, {}).update({each.endpoint.addresses: each.endpoint for each in alike})
    create: list[Slice] = []
    update: list[Slice] = []
    delete: list[Slice] = []
    by_ports: dict[Ports, list[Slice]] = {}
    for piece in existing:
        by_ports.setdefault(piece.ports, []).append(piece)
    for ports in [*wanted, *(ports for ports in by_ports if ports not in wanted)]:
        pieces = by_ports.get(ports, [])
        fills = pack_slices(wanted.get(ports, {}), pieces)
        for piece, endpoints in zip(pieces, fills, strict=False):
            if not endpoints:
                delete.append(piece)
            elif (fresh := _updated_slice(service, piece, endpoints)) != piece:
                update.append(fresh)
        create += [_new_slice(service, ports, endpoints, family) for endpoints in fills[len(pieces) :]]
    if not wanted:
        return _placeholder(service, existing, family)
    return Plan(tuple(create), tuple(update), tuple(delete))


def pack_slices(
    wanted: dict[tuple[str, ...], discovery_v1.Endpoint], pieces: Sequence[Slice]
) -> list[tuple[discovery_v1.Endpoint, ...]]:
    """Distribute endpoints over slices with few writes: each stays in its slice, new ones fill up those that change anyway, then the fullest."""
    left = dict(wanted)
    fills: list[list[discovery_v1.Endpoint]] = []
    for piece in pieces:
        kept = [left.pop(e.addresses) for e in piece.endpoints if e.addresses in left]
        fills.append(kept)
    fresh = list(left.values())
    with_room = [pair for pair in zip(fills, pieces, strict=True) if len(pair[0]) < MAX_ENDPOINTS_PER_SLICE]
    for fill, _piece in sorted(
        with_room, key=lambda pair: (tuple(pair[0]) == pair[1].endpoints, -len(pair[0]))
    ):
        # Only slices that stay, and as few writes as can be.
        while fresh and 0 < len(fill) < MAX_ENDPOINTS_PER_SLICE:
            fill.append(fresh.pop(0))
    for fill in fills:
        while fresh and len(fill) < MAX_ENDPOINTS_PER_SLICE:
            fill.append(fresh.pop(0))
    while fresh:
        fills.append(fresh[:MAX_ENDPOINTS_PER_SLICE])
        fresh = fresh[MAX_ENDPOINTS_PER_SLICE:]
    return [tuple(fill) for fill in fills]


def _placeholder(service: core_v1.Service, existing: Sequence[Slice], family: str) -> Plan:
    """Keep one empty slice: clients see that the Service has no endpoints yet, and is known."""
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
    service: core_v1.Service, piece: Slice, endpoints: tuple[discovery_v1.Endpoint, ...]
) -> Slice:
    meta = msgspec.structs.replace(piece.metadata, labels=slice_labels(service))
    return msgspec.structs.replace(piece, metadata=meta, endpoints=endpoints)


def is_headless(service: core_v1.Service) -> bool:
    """Tell whether the Service has clusterIP None."""
    return service.spec.cluster_ip == "None"


def slice_labels(service: core_v1.Service) -> dict[str, str]:
    """Return the labels of a Service's slices."""
    found = {**service.metadata.labels, SERVICE_NAME_LABEL: service.metadata.name, MANAGED_BY_LABEL: MANAGER}
    found.pop(HEADLESS, None)
    return {**found, HEADLESS: ""} if is_headless(service) else found


def endpoints_object(
    service: core_v1.Service, backends: Iterable[PodEndpoint], existing: core_v1.Endpoints | None
) -> core_v1.Endpoints:
    """Return the Endpoints object with the same endpoints, for older clients."""
    found = {
        **service.metadata.labels,
        SKIP_MIRROR: "true",
        ENDPOINTS_MANAGED_BY: ENDPOINTS_MANAGER,
    }
    if is_headless(service):
        found[HEADLESS] = ""
    base = (
        existing.metadata
        if existing
        else meta_v1.ObjectMeta(name=service.metadata.name, namespace=service.metadata.namespace)
    )
    return core_v1.Endpoints(
        metadata=msgspec.structs.replace(base, labels=found),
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
