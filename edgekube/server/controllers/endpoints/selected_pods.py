"""Finds the pods that each Service selects by using label indexes, and caches their endpoints.

A pod's endpoint is recomputed only when it may have changed.
"""

from collections.abc import Iterable, Iterator, Sequence
from operator import attrgetter

from edgekube.api.helpers.selectors import has_labels
from edgekube.api.kinds import core_v1 as core
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.index import Index, node_of
from edgekube.client.control.informer import Informers
from edgekube.server.controllers.endpoints import topology_hints
from edgekube.server.controllers.endpoints.pod_endpoints import ZONE, PodEndpoint, pod_endpoints

Label = tuple[str, str, str]
"""A label as a tuple of namespace, key and value."""
_EndpointCache = dict[str, tuple[core_v1.Pod, Sequence[PodEndpoint]]]


def indexed_labels(pod: core_v1.Pod) -> Iterable[Label]:
    """Return a pod's labels for indexing.

    The result is empty if the pod has no IP address, because such a pod cannot be a Service endpoint.
    """
    meta = pod.metadata
    status = pod.status
    return (
        [(meta.namespace, *pair) for pair in meta.labels.items()] if status.pod_ip or status.pod_ips else ()
    )


def _selector(service: core_v1.Service) -> list[Label]:
    return [(service.metadata.namespace, *pair) for pair in service.spec.selector.items()]


def _node_state(node: core_v1.Node | None) -> tuple[str, float] | None:
    """Return the node properties that endpoints depend on: zone and allocatable CPU in millicores."""
    if node is None:
        return None
    amount = topology_hints.allocatable_millicores(node) if topology_hints.is_worker(node) else 0
    return node.metadata.labels.get(ZONE, ""), amount


class SelectedPods:
    """Tracks the pods that each Service selects and caches their endpoints.

    The caller must pass every change of a Node to `node_changed`.
    """

    def __init__(self, informers: Informers) -> None:
        self._services = informers.of(core.SERVICES)
        self._pods_with = informers.index(core.PODS, indexed_labels)
        self._pods_on = informers.index(core.PODS, node_of)
        self._services_with = Index(self._services, lambda service: _selector(service)[:1])
        self._by_topology = Index(
            self._services, lambda service: [""] * topology_hints.is_topology_aware(service)
        )
        self._nodes: dict[str, core_v1.Node] = {}
        self._cache: dict[Key, dict[str, _EndpointCache]] = {}
        """The cached endpoints, keyed by Service, then by address family, then by pod name."""
        self._services.subscribe(self._service_changed)

    def services_of(self, pod: core_v1.Pod) -> Iterator[Key]:
        """Yield the keys of the Services that select a pod."""
        for label in indexed_labels(pod):
            for service in self._services_with.of(label):
                if has_labels(service.spec.selector, pod.metadata.labels):
                    yield key_of(service)

    def count(self, key: Key) -> int:
        """Return how many pods must be examined to compute a Service's endpoints."""
        service = self._services.get(key)
        return min(map(self._pods_with.count, _selector(service)), default=0) if service else 0

    def endpoints(self, service: core_v1.Service, family: str) -> Sequence[PodEndpoint]:
        """Return the endpoints of a Service that has a selector, sorted by address."""
        key = key_of(service)
        families = self._cache.setdefault(key, {}) if self._services.get(key) is service else {}
        previous = families.get(family, {})
        current = _EndpointCache()
        for pod in self._pods_with.of(min(_selector(service), key=self._pods_with.count)):
            cached = previous.get(pod.metadata.name)
            if cached is None or cached[0] is not pod:
                cached = (pod, pod_endpoints(service, (pod,), self._nodes, family))
            current[pod.metadata.name] = cached
        families[family] = current
        return sorted(
            [each for _, found in current.values() for each in found], key=attrgetter("endpoint.addresses")
        )

    def node_changed(self, old: core_v1.Node | None, new: core_v1.Node | None) -> Iterable[Key]:
        """Record a change of a Node, and return the keys of the Services whose endpoints it may affect."""
        node = new or old
        assert node is not None
        name = node.metadata.name
        self._nodes.pop(name, None)
        if new is not None:
            self._nodes[name] = new
        if _node_state(old) == _node_state(new):
            return ()
        keys = set(map(key_of, self._by_topology.of(""))).union(
            *map(self.services_of, self._pods_on.of(name))
        )
        for key in keys:
            self._cache.pop(key, None)
        return keys

    def _service_changed(self, old: core_v1.Service | None, _new: core_v1.Service | None) -> None:
        if old is not None:
            self._cache.pop(key_of(old), None)
