"""Define the precomputed views of pods and nodes that scheduler plugins read.

Resource amounts are integers. `cpu` is in millicores, and all other resources are in their base unit, such as
bytes.
"""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import dataclass, field, replace
from functools import lru_cache

import msgspec

from edgekube.api.edge.resource_claims import driver_resources
from edgekube.api.quantity import milli, value
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1, storage_v1
from edgekube.server.scheduler.devices.state import DeviceState
from edgekube.server.scheduler.downloads import Downloads
from edgekube.server.scheduler.pod_resize import effective_spec

Resources = Mapping[str, int]
Port = tuple[str, str, int]
"""A host port as (address, protocol, port). "" and 0.0.0.0 mean all addresses."""
DEFAULT_CPU = 100
"""The CPU in millicores that scoring assumes for a pod without a request, as in kube-scheduler."""
DEFAULT_MEMORY = 200 * 1024**2
"""The memory in bytes that scoring assumes for a pod without a request, as in kube-scheduler."""
_WILDCARD_ADDRESSES = ("", "0.0.0.0", "::")


class PodInfo(msgspec.Struct, frozen=True, eq=False, gc=False):
    """A pod with its precomputed requests, host ports and required anti-affinity terms."""

    pod: core_v1.Pod
    key: Key
    uid: str
    requests: Resources
    score_requests: tuple[int, int]
    """The CPU and memory requests used for scoring. Defaults replace zero values."""
    ports: tuple[Port, ...]
    owner: str
    """The UID of the pod's controller, or "" if it has none."""
    anti_affinity: tuple[core_v1.PodAffinityTerm, ...]
    """The required anti-affinity terms, which also restrict pods that are scheduled later."""

    def of(self, pod: core_v1.Pod) -> "PodInfo":
        """Return a copy of this PodInfo for an updated Pod object, reusing the resource requests."""
        return msgspec.structs.replace(self, pod=pod)

    @property
    def labels(self) -> Mapping[str, str]:
        """The pod's labels."""
        return self.pod.metadata.labels

    @property
    def priority(self) -> int:
        """The priority from the pod's PriorityClass, or 0 if it has none."""
        return self.pod.spec.priority or 0


def parse_quantities(quantities: Mapping[str, str]) -> dict[str, int]:
    """Convert resource quantities to integers, with CPU in millicores."""
    return {name: milli(text) if name == "cpu" else value(text) for name, text in quantities.items()}


def pod_info(pod: core_v1.Pod) -> PodInfo:
    """Compute the requests, host ports and anti-affinity terms of a pod."""
    spec = pod.spec
    amounts = pod_requests(effective_spec(pod))
    for mapping in driver_resources(pod):
        amounts.pop(mapping.resource_name, None)
    requests, score_requests = _shared_requests(tuple(amounts.items()))
    affinity = spec.affinity.pod_anti_affinity if spec.affinity else None
    return PodInfo(
        pod=pod,
        key=key_of(pod),
        uid=pod.metadata.uid,
        requests=requests,
        score_requests=score_requests,
        ports=tuple(_host_ports(spec)),
        owner=next((r.uid for r in pod.metadata.owner_references if r.controller), ""),
        anti_affinity=affinity.required_during_scheduling_ignored_during_execution if affinity else (),
    )


@lru_cache(64)
def _shared_requests(amounts: tuple[tuple[str, int], ...]) -> tuple[Resources, tuple[int, int]]:
    """Return a pod's resource requests as a dictionary, and as a (CPU, memory) pair.

    The pair is used for scoring nodes, and has default values for missing requests. The result is cached, so
    that identical pods share one copy.
    """
    requests = dict(amounts)
    return requests, (requests.get("cpu") or DEFAULT_CPU, requests.get("memory") or DEFAULT_MEMORY)


def updated_pod_info(info: PodInfo, pod: core_v1.Pod) -> PodInfo:
    """Return the PodInfo for a newer version of a pod, recomputing it only if necessary."""
    old = info.pod
    resized = (pod.metadata.generation or 1) > 1 and pod.status.container_statuses
    claimed = driver_resources(old) != driver_resources(pod)
    if (
        resized
        or claimed
        or old.spec != pod.spec
        or old.metadata.owner_references != pod.metadata.owner_references
    ):
        return pod_info(pod)
    return info.of(pod)


def pod_requests(spec: core_v1.PodSpec) -> dict[str, int]:
    """Return the pod's effective resource requests.

    For each resource, this is the sum over the containers and sidecars, plus the pod overhead. If an init
    container and the sidecars started before it need more than that sum, their amount is used instead
    (KEP-753).
    """
    total: dict[str, int] = {}
    for container in spec.containers:
        _add(total, _requests(container.resources))
    sidecars: dict[str, int] = {}
    peak: dict[str, int] = {}
    for container in spec.init_containers:
        need = dict(_requests(container.resources))
        if container.restart_policy == "Always":
            _add(sidecars, need)
            need = dict(sidecars)
        else:
            _add(need, sidecars)
        _apply_maximum(peak, need)
    _add(total, sidecars)
    _apply_maximum(total, peak)
    if spec.resources is not None:
        # Pod-level requests replace the sums over the containers (KEP-2837).
        total.update(_requests(spec.resources))
    _add(total, parse_quantities(spec.overhead))
    return total


def _requests(resources: core_v1.ResourceRequirements | None) -> dict[str, int]:
    return parse_quantities(resources.requests) if resources is not None and resources.requests else {}


def _add(total: dict[str, int], more: Resources) -> None:
    for name, amount in more.items():
        total[name] = total.get(name, 0) + amount


def _apply_maximum(total: dict[str, int], floor: Resources) -> None:
    for name, amount in floor.items():
        total[name] = max(total.get(name, 0), amount)


def _host_ports(spec: core_v1.PodSpec) -> Iterator[Port]:
    sidecars = (c for c in spec.init_containers if c.restart_policy == "Always")
    for container in (*spec.containers, *sidecars):
        for port in container.ports:
            if port.host_port:
                yield port.host_ip, port.protocol or "TCP", port.host_port


@dataclass(slots=True, eq=False)
class NodeInfo:
    """A node with its pods and their total requests, which are updated incrementally."""

    node: core_v1.Node
    name: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    allocatable: Resources = field(default_factory=dict)
    images: Mapping[str, int] = field(default_factory=dict)
    """The size in bytes of each image on the node, by image name."""
    pods: dict[str, PodInfo] = field(default_factory=dict)
    requested: dict[str, int] = field(default_factory=dict)
    score_requests: list[int] = field(default_factory=lambda: [0, 0])
    ports: Counter[Port] = field(default_factory=Counter)
    owners: Counter[str] = field(default_factory=Counter)
    pods_with_anti_affinity: dict[str, PodInfo] = field(default_factory=dict)
    """The pods that have required anti-affinity terms, by UID."""
    version: int = 0
    """A counter that increases with every change and invalidates cached plugin results."""

    def __post_init__(self) -> None:
        self.update(self.node)

    def update(self, node: core_v1.Node) -> None:
        """Replace the Node object with a newer version."""
        self.version += 1
        self.node = node
        self.name = node.metadata.name
        self.labels = node.metadata.labels
        self.allocatable = parse_quantities(node.status.allocatable or node.status.capacity)
        self.images = {name: image.size_bytes or 0 for image in node.status.images for name in image.names}

    def add(self, pod: PodInfo) -> None:
        """Add a pod to this node, and count its resource requests and host ports."""
        self.pods[pod.uid] = pod
        self._count(pod, 1)
        if pod.anti_affinity:
            self.pods_with_anti_affinity[pod.uid] = pod

    def replace_pod(self, pod: PodInfo) -> None:
        """Replace a pod on this node with a newer version that has the same resource requests."""
        self.pods[pod.uid] = pod
        if pod.anti_affinity:
            self.pods_with_anti_affinity[pod.uid] = pod

    def remove(self, uid: str) -> None:
        """Remove a pod from this node, and release its resource requests and host ports."""
        pod = self.pods.pop(uid, None)
        if pod is not None:
            self._count(pod, -1)
            self.pods_with_anti_affinity.pop(uid, None)

    def with_changes(self, *, removed: Iterable[str] = (), added: Iterable[PodInfo] = ()) -> "NodeInfo":
        """Return a copy of this node with some pods removed (by UID) and others added."""
        clone = copy(self)
        for name in ("pods", "requested", "score_requests", "ports", "owners", "pods_with_anti_affinity"):
            setattr(clone, name, getattr(self, name).copy())
        for uid in removed:
            clone.remove(uid)
        for pod in added:
            clone.add(pod)
        return clone

    def _count(self, pod: PodInfo, sign: int) -> None:
        self.version += 1
        for name, amount in pod.requests.items():
            self.requested[name] = self.requested.get(name, 0) + sign * amount
        self.score_requests[0] += sign * pod.score_requests[0]
        self.score_requests[1] += sign * pod.score_requests[1]
        for port in pod.ports:
            self.ports[port] += sign
            if not self.ports[port]:
                del self.ports[port]
        if pod.owner:
            self.owners[pod.owner] += sign
            if not self.owners[pod.owner]:
                del self.owners[pod.owner]

    def port_taken(self, port: Port) -> bool:
        """Return True if a host port conflicts with a port that a pod on this node uses."""
        address, protocol, number = port
        return any(
            (protocol, number) == (used[1], used[2])
            and (address == used[0] or address in _WILDCARD_ADDRESSES or used[0] in _WILDCARD_ADDRESSES)
            for used in self.ports
        )


@dataclass(frozen=True, slots=True)
class Storage:
    """The cached PersistentVolumeClaims, PersistentVolumes and StorageClasses."""

    claims: Mapping[Key, core_v1.PersistentVolumeClaim] = field(default_factory=dict)
    volumes: Mapping[str, core_v1.PersistentVolume] = field(default_factory=dict)
    classes: Mapping[str, storage_v1.StorageClass] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The cluster state that plugins read: all nodes with their bound and assumed pods.

    `namespaces` holds the labels of each namespace.
    """

    nodes: Sequence[NodeInfo]
    namespaces: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    storage: Storage = field(default_factory=Storage)
    nominated: Mapping[str, Sequence[PodInfo]] = field(default_factory=dict)
    """The pods that are nominated to each node, by node name."""
    images: Mapping[str, int] = field(default_factory=dict)
    """The number of nodes that have each image, by image name."""
    devices: DeviceState = field(default_factory=DeviceState)
    has_anti_affinity: bool = True
    """False if no pod has required anti-affinity, which lets plugins skip the search."""
    ended: frozenset[str] = frozenset()
    """The UIDs of the pods that a dry run has removed from `nodes`. Their devices count as free."""
    downloads: Downloads = field(default_factory=Downloads)

    def pods_with_anti_affinity(self) -> Iterable[tuple[NodeInfo, PodInfo]]:
        """Yield (node, pod) for each pod that has required anti-affinity terms."""
        for node in self.nodes if self.has_anti_affinity else ():
            for pod in node.pods_with_anti_affinity.values():
                yield node, pod

    def replace_node(self, node: NodeInfo) -> "Snapshot":
        """Return a copy of this cluster state in which `node` replaces the node of the same name."""
        nodes = tuple(node if known.name == node.name else known for known in self.nodes)
        return replace(self, nodes=nodes, has_anti_affinity=True)
