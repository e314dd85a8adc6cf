"""Cuts EndpointSlices into what single nodes get of a Service on demand. Pure."""

from collections.abc import Iterable
from urllib.parse import quote

from edgekube.api.edge.endpoints_on_demand import EndpointSample
from edgekube.api.helpers.endpoint_slices import SERVICE_NAME_LABEL
from edgekube.api.resource import Key
from edgekube.api.types import discovery_v1, meta_v1
from edgekube.transport.digest import OWN_MARK

SAMPLE_ENDPOINTS = 16
"""Endpoints in a sample, and in a Service that all nodes are told of, at most."""

Slice = discovery_v1.EndpointSlice


def by_node(whole: Slice | None) -> dict[str, list[discovery_v1.Endpoint]]:
    """Return a slice's endpoints by the name of their node, "" for none."""
    found: dict[str, list[discovery_v1.Endpoint]] = {}
    for endpoint in whole.endpoints if whole else ():
        found.setdefault(endpoint.node_name, []).append(endpoint)
    return found


def part_key(whole: Key, node: str) -> Key:
    """Return the key of a slice's part."""
    return Key(whole.namespace, f"{whole.name}{OWN_MARK}{quote(node, safe='')}")


def part_of(whole: Slice, node: str, endpoints: Iterable[discovery_v1.Endpoint]) -> Slice:
    """Return the slice that holds the endpoints of one node."""
    meta = whole.metadata
    return Slice(
        metadata=meta_v1.ObjectMeta(
            name=part_key(Key(meta.namespace, meta.name), node).name,
            namespace=meta.namespace,
            labels={SERVICE_NAME_LABEL: meta.labels[SERVICE_NAME_LABEL]},
        ),
        address_type=whole.address_type,
        ports=whole.ports,
        endpoints=tuple(endpoints),
    )


def is_small(slices: Iterable[Slice]) -> bool:
    """Tell whether a Service costs nodes no more than its sample would."""
    return sum(len(whole.endpoints) or 1 for whole in slices) <= SAMPLE_ENDPOINTS


def sample_of(service: Key, slices: Iterable[Slice]) -> EndpointSample:
    """Return some of a Service's ready endpoints: the oldest of each slice, both families in turn."""
    ordered = sorted(slices, key=lambda whole: whole.metadata.name)
    turns: dict[str, int] = {}
    ranked = []
    for number, whole in enumerate(ordered):
        turn = turns[whole.address_type] = turns.get(whole.address_type, 0) + 1
        ready = [e for e in whole.endpoints if e.conditions is None or e.conditions.ready is not False]
        ranked += [(place, turn, number, endpoint) for place, endpoint in enumerate(ready[:SAMPLE_ENDPOINTS])]
    chosen: dict[int, list[discovery_v1.Endpoint]] = {}
    for _place, _turn, number, endpoint in sorted(ranked)[:SAMPLE_ENDPOINTS]:
        chosen.setdefault(number, []).append(endpoint)
    return EndpointSample(
        metadata=meta_v1.ObjectMeta(name=service.name, namespace=service.namespace),
        # No node has that name.
        slices=tuple(part_of(ordered[number], "_sample", endpoints) for number, endpoints in chosen.items()),
    )
