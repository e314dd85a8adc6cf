"""Decides which nodes receive the endpoints of which Services.

The endpoints of a small Service that rarely changes are sent to all nodes. Any node can then reach the
Service immediately, even if the node is offline and has never used the Service.

The endpoints of a Service that is large or changes too often are sent on demand. All nodes receive a small
sample of the endpoints, and only the nodes that use the Service receive the full list. Changes to the Service
then cause no traffic for the other nodes. See `api.edge.endpoints_on_demand`.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field
from urllib.parse import quote

from edgekube.api.edge.endpoints_on_demand import SUBSCRIPTIONS_PATH, EndpointSample, EndpointSubscription
from edgekube.api.helpers.endpoint_slices import (
    NOT_PROXIED_LABELS,
    SERVICE_NAME_LABEL,
    is_proxied,
    service_key,
)
from edgekube.api.resource import Key, key_of
from edgekube.api.types import discovery_v1, meta_v1
from edgekube.client.control.object_cache import Lister, ObjectCache
from edgekube.lib.rate_limit import TokenBucket
from edgekube.protocol.digest import PER_NODE_MARKER
from edgekube.server.hub.downlink.node_view import content_version
from edgekube.server.hub.object_refs import SLICES, ObjectRef

SHARED_CHANGES = 20
"""The number of changes of a Service that are sent to all nodes before it is sent on demand."""
SAMPLE_RENEWALS = 3
"""The number of times that the sample of a Service can be renewed in a burst."""
REFILL_SECONDS = 3600.0
"""The time after which a Service earns one more shared change and one more sample renewal."""
SETTLE_SECONDS = 30.0
"""The time without a change after which a sample is renewed, or a small Service is sent to all nodes again.
"""
UPDATES_PER_SECOND = 200
"""The target message rate for one Service.

Changes of a Service that many nodes use are batched to stay below it.
"""
MAX_BATCH_SECONDS = 5.0
"""The longest time that a change is delayed for batching."""
API_SERVICE = Key("default", "kubernetes")
"""The Service of the API server, which is always sent to all nodes."""

SAMPLE_ENDPOINTS = 16
"""The maximum number of endpoints in a sample, and in a Service that is sent to all nodes."""

Slice = discovery_v1.EndpointSlice


@dataclass(slots=True)
class _ServiceState:
    slices: dict[Key, Slice] = field(default_factory=dict)
    parts: dict[ObjectRef, str] | None = None
    """The versions of the objects for nodes that use the Service, or None if it is not sent on demand."""
    changes: TokenBucket = field(default_factory=lambda: TokenBucket(1 / REFILL_SECONDS, SHARED_CHANGES))
    renewals: TokenBucket = field(default_factory=lambda: TokenBucket(1 / REFILL_SECONDS, SAMPLE_RENEWALS))


class EndpointDistribution:
    """Turns EndpointSlices into the endpoint objects that are sent to nodes.

    `update` fills four caches:

    - `shared` holds the complete EndpointSlices of small Services that rarely change. All nodes receive them.
    - `samples` holds a few endpoints of each large or often changing Service. All nodes receive them.
    - `parts` holds the EndpointSlices of each sampled Service, split by node. A node receives the parts with
      its own endpoints. If the node uses the Service, it receives all parts.
    - `subscriptions` holds one object for each sampled Service. It confirms to a node that uses the Service
      that all parts were sent.

    Args:
        slices: The cache of all EndpointSlices.
        node_changed: Called with a node name and a delay in seconds when the node's objects have changed. The
            change must be sent within that delay.
    """

    def __init__(self, slices: Lister[Slice], node_changed: Callable[[str, float], None]) -> None:
        self.shared = ObjectCache[Slice]()
        self.parts = ObjectCache[Slice]()
        self.samples = ObjectCache[EndpointSample]()
        self.subscriptions = ObjectCache[EndpointSubscription]()
        self._node_changed = node_changed
        self._services: dict[Key, _ServiceState] = {}
        self._changed: dict[Key, dict[Key, Slice | None]] = {}
        self._settles_at: dict[Key, float] = {}
        self._hosted: dict[str, dict[ObjectRef, str]] = {}
        """For each node, the versions of the partial slices that hold the endpoints on that node."""
        self._used: dict[str, Collection[Key] | None] = {}
        slices.subscribe(self._slice_changed)

    def set_used(self, node: str, services: Iterable[tuple[str, str]] | None) -> None:
        """Record which Services a node uses, as (namespace, name) pairs. None means all Services."""
        self._used[node] = None if services is None else frozenset(Key(*each) for each in services)
        if self._used[node] == frozenset():
            del self._used[node]

    def node_objects(self, node: str) -> dict[ObjectRef, str]:
        """Return the version of each object in `parts` and `subscriptions` that this node must receive."""
        desired = dict(self._hosted.get(node, ()))
        used = self._used.get(node, ())
        for key in map(key_of, self.subscriptions) if used is None else used:
            if (state := self._services.get(key)) and state.parts:
                desired |= state.parts
        return desired

    def update(self, now: float) -> float | None:
        """Process the EndpointSlice changes since the last call.

        Args:
            now: The time on the monotonic clock, in seconds.

        Returns:
            The seconds until this method must be called again, or None if nothing is scheduled.
        """
        changed = self._changed
        self._changed = {}
        for service, slices in changed.items():
            self._apply(service, slices, now=now)
        for service in [service for service, due in self._settles_at.items() if due <= now]:
            self._settle(service, now)
        return min(self._settles_at.values()) - now if self._settles_at else None

    def _slice_changed(self, old: Slice | None, new: Slice | None) -> None:
        for endpoint_slice, current in ((old, None), (new, new)):
            if endpoint_slice is not None and (service := service_key(endpoint_slice)) is not None:
                self._changed.setdefault(service, {})[key_of(endpoint_slice)] = current

    def _apply(self, service: Key, slices: dict[Key, Slice | None], *, now: float) -> None:
        state = self._services.setdefault(service, _ServiceState())
        for key, new in slices.items():
            old = state.slices.pop(key, None)
            if new is not None:
                state.slices[key] = new
            else:
                self._unshare(service, key)
            self._update_parts(state, key, old=old, new=new)
        if not state.slices:
            self._end_on_demand(service, state)
            del self._services[service]
            return
        if state.parts is not None:
            self._notify_users(service)
            self._settles_at[service] = now + SETTLE_SECONDS
        if self.samples.get(service) is not None:
            return
        if service == API_SERVICE or (is_small(state.slices.values()) and state.changes.take(now)):
            for endpoint_slice in state.slices.values():
                self.shared.set(endpoint_slice)
        else:
            self._begin_on_demand(service, state)
            self._settles_at[service] = now + SETTLE_SECONDS

    def _unshare(self, service: Key, key: Key) -> None:
        # The slice's label may refer to another Service by now.
        if (endpoint_slice := self.shared.get(key)) is not None and service_key(endpoint_slice) == service:
            self.shared.delete(key)

    def _begin_on_demand(self, service: Key, state: _ServiceState) -> None:
        state.parts = {ObjectRef(SUBSCRIPTIONS_PATH, *service): "1"}
        meta = meta_v1.ObjectMeta(name=service.name, namespace=service.namespace)
        self.subscriptions.set(EndpointSubscription(metadata=meta))
        for key, endpoint_slice in state.slices.items():
            self._update_parts(state, key, old=None, new=endpoint_slice)
        # The nodes that use the Service receive their partial slices before the shared slices are removed.
        self._notify_users(service, max_seconds=0)
        self.samples.set(sample_of(service, state.slices.values()))
        for key in state.slices:
            self._unshare(service, key)

    def _end_on_demand(self, service: Key, state: _ServiceState) -> None:
        if state.parts is None:
            return
        for key, endpoint_slice in state.slices.items():
            self._update_parts(state, key, old=endpoint_slice, new=None)
        state.parts = None
        self._settles_at.pop(service, None)
        self.samples.delete(service)
        self.subscriptions.delete(service)
        self._notify_users(service)

    def _settle(self, service: Key, now: float) -> None:
        """Update what all nodes receive of a Service whose endpoints have stopped changing.

        If the Service is small again, all nodes receive its full endpoint list. Otherwise, they receive a new
        sample of its endpoints.
        """
        state = self._services[service]
        sample = self.samples.get(service)
        slices = state.slices.values()
        self._settles_at[service] = now + SETTLE_SECONDS
        if sample is None:
            # All nodes have had the full slices for a while.
            self._end_on_demand(service, state)
        elif not is_small(slices) and sample == sample_of(service, slices):
            del self._settles_at[service]
        elif not state.renewals.take(now):
            self._settles_at[service] = now + REFILL_SECONDS
        elif is_small(slices):
            for endpoint_slice in slices:
                self.shared.set(endpoint_slice)
            self.samples.delete(service)
        else:
            self.samples.set(sample_of(service, slices))

    def _update_parts(self, state: _ServiceState, key: Key, *, old: Slice | None, new: Slice | None) -> None:
        """Update the partial copies of an EndpointSlice, each of which lists one node's endpoints."""
        if state.parts is None:
            return
        before = by_node(old)
        after = by_node(new)
        differs_only_in_endpoints = old and new and part_of(old, "", ()) == part_of(new, "", ())
        for node in before.keys() | after.keys():
            if differs_only_in_endpoints and before.get(node) == after.get(node):
                continue
            name = part_key(key, node)
            ref = ObjectRef(SLICES, *name)
            hosted = self._hosted.setdefault(node, {})
            if new is not None and node in after:
                self.parts.set(part := part_of(new, node, after[node]))
                state.parts[ref] = hosted[ref] = content_version(SLICES, part)
            elif state.parts.pop(ref) == hosted.get(ref):
                self.parts.delete(name)
                del hosted[ref]
            if not hosted:
                del self._hosted[node]
            self._node_changed(node, 0)

    def _notify_users(self, service: Key, *, max_seconds: float = MAX_BATCH_SECONDS) -> None:
        users = [node for node, used in self._used.items() if used is None or service in used]
        for node in users:
            self._node_changed(node, min((len(users) - 1) / UPDATES_PER_SECOND, max_seconds))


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
