"""Splits the EndpointSlices of Services that are too large or busy to send to every node.

The results are one partial slice for each node, and a small sample of the endpoints. The functions in this
module do no I/O.
"""

from collections.abc import Iterable
from urllib.parse import quote

from edgekube.api.edge.endpoints_on_demand import EndpointSample
from edgekube.api.helpers.endpoint_slices import NOT_PROXIED_LABELS, SERVICE_NAME_LABEL, is_proxied
from edgekube.api.resource import Key
from edgekube.api.types import discovery_v1, meta_v1
from edgekube.protocol.digest import PER_NODE_MARKER

SAMPLE_ENDPOINTS = 16
"""The maximum number of endpoints in a sample, and in a Service that is sent to all nodes."""

Slice = discovery_v1.EndpointSlice


def by_node(endpoint_slice: Slice | None) -> dict[str, list[discovery_v1.Endpoint]]:
    """Group a slice's endpoints by node name. Endpoints without a node are listed under ""."""
    found: dict[str, list[discovery_v1.Endpoint]] = {}
    for endpoint in endpoint_slice.endpoints if endpoint_slice else ():
        found.setdefault(endpoint.node_name, []).append(endpoint)
    return found


def part_key(slice_key: Key, node: str) -> Key:
    """Return the key of the partial copy of an EndpointSlice that lists only one node's pods."""
    return Key(slice_key.namespace, f"{slice_key.name}{PER_NODE_MARKER}{quote(node, safe='')}")


def part_of(endpoint_slice: Slice, node: str, endpoints: Iterable[discovery_v1.Endpoint]) -> Slice:
    """Build the partial EndpointSlice that holds the endpoints on one node.

    Args:
        endpoint_slice: The full slice, which provides the Service name, address type and ports.
        node: The node name, which becomes part of the new slice's name.
        endpoints: The endpoints on that node.
    """
    meta = endpoint_slice.metadata
    return Slice(
        metadata=meta_v1.ObjectMeta(
            name=part_key(Key(meta.namespace, meta.name), node).name,
            namespace=meta.namespace,
            labels={
                name: value
                for name, value in meta.labels.items()
                if name == SERVICE_NAME_LABEL or name in NOT_PROXIED_LABELS
            },
        ),
        address_type=endpoint_slice.address_type,
        ports=endpoint_slice.ports,
        endpoints=tuple(endpoints),
    )


def is_small(slices: Iterable[Slice]) -> bool:
    """Return True if a Service has at most `SAMPLE_ENDPOINTS` endpoints. An empty slice counts as one."""
    return sum(len(endpoint_slice.endpoints) or 1 for endpoint_slice in slices) <= SAMPLE_ENDPOINTS


def sample_of(service: Key, slices: Iterable[Slice]) -> EndpointSample:
    """Select a limited number of a Service's ready endpoints as a sample.

    The oldest endpoints of each EndpointSlice are selected first. The selection alternates between IPv4 and
    IPv6 EndpointSlices. Endpoints that the service proxy ignores come last.
    """
    ordered = sorted(slices, key=lambda whole: whole.metadata.name)
    family_counts: dict[str, int] = {}
    ranked = []
    for number, endpoint_slice in enumerate(ordered):
        family_rank = family_counts[endpoint_slice.address_type] = (
            family_counts.get(endpoint_slice.address_type, 0) + 1
        )
        ready = [
            e for e in endpoint_slice.endpoints if e.conditions is None or e.conditions.ready is not False
        ]
        ranked += [
            (not is_proxied(endpoint_slice), position, family_rank, number, endpoint)
            for position, endpoint in enumerate(ready[:SAMPLE_ENDPOINTS])
        ]
    chosen: dict[int, list[discovery_v1.Endpoint]] = {}
    for *_rank, number, endpoint in sorted(ranked)[:SAMPLE_ENDPOINTS]:
        chosen.setdefault(number, []).append(endpoint)
    return EndpointSample(
        metadata=meta_v1.ObjectMeta(name=service.name, namespace=service.namespace),
        # "_sample" is not a valid node name, so it cannot collide with a node's part.
        slices=tuple(part_of(ordered[number], "_sample", endpoints) for number, endpoints in chosen.items()),
    )
