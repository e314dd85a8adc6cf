"""
Decides which nodes get which endpoints (see `control.on_demand`).

A small Service that rarely changes goes to all, so that it answers at once, and offline, where it was never used.
Once it is large or has spent its allowance of changes, it is sent on demand: then its changes cost other nodes nothing.
"""

from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field

from edgekube.api.edge.endpoints_on_demand import SUBSCRIPTIONS_PATH, EndpointSample, EndpointSubscription
from edgekube.api.helpers.endpoint_slices import service_key
from edgekube.api.resource import Key, key_of
from edgekube.api.types import meta_v1
from edgekube.control.object_cache import Lister, ObjectCache
from edgekube.hub.downlink.endpoint_plan import Slice, by_node, is_small, part_key, part_of, sample_of
from edgekube.hub.downlink.node_view import content_version
from edgekube.hub.object_refs import SLICES, ObjectRef
from edgekube.lib.rate_limit import TokenBucket

SHARED_CHANGES = 20
SAMPLE_RENEWALS = 3
REFILL_SECONDS = 3600.0
"""Changes of a Service that all nodes get, and renewals of its sample; one more of each every REFILL_SECONDS."""
CALM_SECONDS = 30.0
"""Without a change, after which a sample is renewed, or a small Service goes to all again."""
UPDATES_PER_SECOND = 200
MAX_GATHER_SECONDS = 5.0
"""Changes of a Service that many nodes use are gathered, to make no more messages than that."""
SERVERS = Key("default", "kubernetes")
"""The Service that every node needs."""


@dataclass(slots=True)
class _ServiceState:
    slices: dict[Key, Slice] = field(default_factory=dict)
    parts: dict[ObjectRef, str] | None = None
    """Versions of what its users get; None while nothing is sent on demand."""
    changes: TokenBucket = field(default_factory=lambda: TokenBucket(1 / REFILL_SECONDS, SHARED_CHANGES))
    renewals: TokenBucket = field(default_factory=lambda: TokenBucket(1 / REFILL_SECONDS, SAMPLE_RENEWALS))


class EndpointDistribution:
    """
    Fills `shared` and `samples` for all nodes, `parts` and `subscriptions` for single ones, when `update` is called.

    `node_changed(node, seconds)` says that a node is to get something else, within that time.
    """

    def __init__(self, slices: Lister[Slice], node_changed: Callable[[str, float], None]) -> None:
        self.shared = ObjectCache[Slice]()
        self.parts = ObjectCache[Slice]()
        self.samples = ObjectCache[EndpointSample]()
        self.subscriptions = ObjectCache[EndpointSubscription]()
        self._node_changed = node_changed
        self._services: dict[Key, _ServiceState] = {}
        self._changed: dict[Key, dict[Key, Slice | None]] = {}
        self._calm_at: dict[Key, float] = {}
        self._hosted: dict[str, dict[ObjectRef, str]] = {}
        """By node, the parts with its own endpoints."""
        self._used: dict[str, Collection[Key] | None] = {}
        slices.subscribe(self._slice_changed)

    def set_used(self, node: str, services: Iterable[tuple[str, str]] | None) -> None:
        """Note which Services a node uses; None: all."""
        self._used[node] = None if services is None else frozenset(Key(*each) for each in services)
        if self._used[node] == frozenset():
            del self._used[node]

    def node_objects(self, node: str) -> dict[ObjectRef, str]:
        """Return what a node gets besides what all do, and the versions."""
        desired = dict(self._hosted.get(node, ()))
        used = self._used.get(node, ())
        for key in map(key_of, self.subscriptions) if used is None else used:
            if (state := self._services.get(key)) and state.parts:
                desired |= state.parts
        return desired

    def update(self, now: float) -> float | None:
        """Take up changes of slices; return the seconds until there is more to do. `now` is monotonic."""
        changed = self._changed
        self._changed = {}
        for service, slices in changed.items():
            self._apply(service, slices, now=now)
        for service in [service for service, due in self._calm_at.items() if due <= now]:
            self._calm_down(service, now)
        return min(self._calm_at.values()) - now if self._calm_at else None

    def _slice_changed(self, old: Slice | None, new: Slice | None) -> None:
        for whole, now in ((old, None), (new, new)):
            if whole is not None and (service := service_key(whole)) is not None:
                self._changed.setdefault(service, {})[key_of(whole)] = now

    def _apply(self, service: Key, slices: dict[Key, Slice | None], *, now: float) -> None:
        state = self._services.setdefault(service, _ServiceState())
        for key, new in slices.items():
            old = state.slices.pop(key, None)
            if new is not None:
                state.slices[key] = new
            else:
                self._unshare(service, key)
            self._cut(state, key, old=old, new=new)
        if not state.slices:
            self._end_on_demand(service, state)
            del self._services[service]
            return
        if state.parts is not None:
            self._tell_users(service)
            self._calm_at[service] = now + CALM_SECONDS
        if self.samples.get(service) is not None:
            return
        if service == SERVERS or (is_small(state.slices.values()) and state.changes.take(now)):
            for whole in state.slices.values():
                self.shared.set(whole)
        else:
            self._begin_on_demand(service, state)
            self._calm_at[service] = now + CALM_SECONDS

    def _unshare(self, service: Key, key: Key) -> None:
        # Its label may name another Service by now.
        if (whole := self.shared.get(key)) is not None and service_key(whole) == service:
            self.shared.delete(key)

    def _begin_on_demand(self, service: Key, state: _ServiceState) -> None:
        state.parts = {ObjectRef(SUBSCRIPTIONS_PATH, *service): "1"}
        meta = meta_v1.ObjectMeta(name=service.name, namespace=service.namespace)
        self.subscriptions.set(EndpointSubscription(metadata=meta))
        for key, whole in state.slices.items():
            self._cut(state, key, old=None, new=whole)
        # Users get their parts before all lose the slices.
        self._tell_users(service, max_seconds=0)
        self.samples.set(sample_of(service, state.slices.values()))
        for key in state.slices:
            self._unshare(service, key)

    def _end_on_demand(self, service: Key, state: _ServiceState) -> None:
        if state.parts is None:
            return
        for key, whole in state.slices.items():
            self._cut(state, key, old=whole, new=None)
        state.parts = None
        self._calm_at.pop(service, None)
        self.samples.delete(service)
        self.subscriptions.delete(service)
        self._tell_users(service)

    def _calm_down(self, service: Key, now: float) -> None:
        state = self._services[service]
        sample = self.samples.get(service)
        slices = state.slices.values()
        self._calm_at[service] = now + CALM_SECONDS
        if sample is None:
            # All have had the slices for a while.
            self._end_on_demand(service, state)
        elif not is_small(slices) and sample == sample_of(service, slices):
            del self._calm_at[service]
        elif not state.renewals.take(now):
            self._calm_at[service] = now + REFILL_SECONDS
        elif is_small(slices):
            for whole in slices:
                self.shared.set(whole)
            self.samples.delete(service)
        else:
            self.samples.set(sample_of(service, slices))

    def _cut(self, state: _ServiceState, key: Key, *, old: Slice | None, new: Slice | None) -> None:
        """Bring the parts of one slice up to date."""
        if state.parts is None:
            return
        before = by_node(old)
        after = by_node(new)
        is_alike = old and new and (old.ports, old.address_type) == (new.ports, new.address_type)
        for node in before.keys() | after.keys():
            if is_alike and before.get(node) == after.get(node):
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

    def _tell_users(self, service: Key, *, max_seconds: float = MAX_GATHER_SECONDS) -> None:
        users = [node for node, used in self._used.items() if used is None or service in used]
        for node in users:
            self._node_changed(node, min((len(users) - 1) / UPDATES_PER_SECOND, max_seconds))
