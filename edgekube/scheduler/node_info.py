"""
PodInfo and NodeInfo: pods and nodes with precomputed sums, and the snapshot that plug-ins read.

Amounts are whole numbers: thousandths of a CPU for `cpu`, units (bytes) for everything else.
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
from edgekube.scheduler.devices.state import DeviceState
from edgekube.scheduler.pod_resize import effective_spec

Resources = Mapping[str, int]
Port = tuple[str, str, int]
"""Host address ("" or 0.0.0.0: all), protocol, port."""
DEFAULT_CPU = 100
DEFAULT_MEMORY = 200 * 1024**2
"""Requests that scores assume for a container without any (kube-scheduler's figures)."""
_EVERYWHERE = ("", "0.0.0.0", "::")


class PodInfo(msgspec.Struct, frozen=True, eq=False, gc=False):
    """A pod with its requests, host ports and required anti-affinity."""

    pod: core_v1.Pod
    key: Key
    uid: str
    requests: Resources
    score_requests: tuple[int, int]
    """CPU and memory for scoring, never zero."""
    ports: tuple[Port, ...]
    owner: str
    """uid of the controller, "" for none."""
    anti_affinity: tuple[core_v1.PodAffinityTerm, ...]
    """Required terms, which later pods must respect as well."""

    def of(self, pod: core_v1.Pod) -> "PodInfo":
        """Return a PodInfo for another version of the pod, with the same requests."""
        return msgspec.structs.replace(self, pod=pod)

    @property
    def labels(self) -> Mapping[str, str]:
        """The pod's labels."""
        return self.pod.metadata.labels

    @property
    def priority(self) -> int:
        """Priority from its PriorityClass; 0 by default."""
        return self.pod.spec.priority or 0


def parse_quantities(quantities: Mapping[str, str]) -> dict[str, int]:
    """Return quantities as whole numbers."""
    return {name: milli(text) if name == "cpu" else value(text) for name, text in quantities.items()}


def pod_info(pod: core_v1.Pod) -> PodInfo:
    """Return the PodInfo of a pod."""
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
    """Return requests, and those for scoring: one copy for all replicas."""
    requests = dict(amounts)
    return requests, (requests.get("cpu") or DEFAULT_CPU, requests.get("memory") or DEFAULT_MEMORY)


def updated_pod_info(info: PodInfo, pod: core_v1.Pod) -> PodInfo:
    """Return the PodInfo of a newer version of a pod; recomputes only what changed."""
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
    """
    Return the pod's effective requests.

    The containers and sidecars together, or one init container with the sidecars started before
    it if that is more, and the overhead (KEP-753).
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
        _raise(peak, need)
    _add(total, sidecars)
    _raise(total, peak)
    if spec.resources is not None:
        # Pod-level requests take the place of the sums (KEP-2837).
        total.update(_requests(spec.resources))
    _add(total, parse_quantities(spec.overhead))
    return total


def _requests(resources: core_v1.ResourceRequirements | None) -> dict[str, int]:
    return parse_quantities(resources.requests) if resources is not None and resources.requests else {}


def _add(total: dict[str, int], more: Resources) -> None:
    for name, amount in more.items():
        total[name] = total.get(name, 0) + amount


def _raise(total: dict[str, int], floor: Resources) -> None:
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
    """A node and the sums over its pods, updated one pod at a time."""

    node: core_v1.Node
    name: str = ""
    labels: Mapping[str, str] = field(default_factory=dict)
    allocatable: Resources = field(default_factory=dict)
    images: Mapping[str, int] = field(default_factory=dict)
    """Size in bytes by image name."""
    pods: dict[str, PodInfo] = field(default_factory=dict)
    requested: dict[str, int] = field(default_factory=dict)
    score_requests: list[int] = field(default_factory=lambda: [0, 0])
    ports: Counter[Port] = field(default_factory=Counter)
    owners: Counter[str] = field(default_factory=Counter)
    pods_with_anti_affinity: dict[str, PodInfo] = field(default_factory=dict)
    """Pods with required anti-affinity."""
    version: int = 0
    """Increases with every change."""

    def __post_init__(self) -> None:
        self.update(self.node)

    def update(self, node: core_v1.Node) -> None:
        """Take a newer version of the node."""
        self.version += 1
        self.node = node
        self.name = node.metadata.name
        self.labels = node.metadata.labels
        self.allocatable = parse_quantities(node.status.allocatable or node.status.capacity)
        self.images = {name: image.size_bytes or 0 for image in node.status.images for name in image.names}

    def add(self, pod: PodInfo) -> None:
        """Add a pod."""
        self.pods[pod.uid] = pod
        self._count(pod, 1)
        if pod.anti_affinity:
            self.pods_with_anti_affinity[pod.uid] = pod

    def replace_pod(self, pod: PodInfo) -> None:
        """Replace a pod by a newer version with the same requests."""
        self.pods[pod.uid] = pod
        if pod.anti_affinity:
            self.pods_with_anti_affinity[pod.uid] = pod

    def remove(self, uid: str) -> None:
        """Remove a pod."""
        pod = self.pods.pop(uid, None)
        if pod is not None:
            self._count(pod, -1)
            self.pods_with_anti_affinity.pop(uid, None)

    def with_changes(self, *, removed: Iterable[str] = (), added: Iterable[PodInfo] = ()) -> "NodeInfo":
        """Return a copy without the removed and with the added pods."""
        twin = copy(self)
        for name in ("pods", "requested", "score_requests", "ports", "owners", "pods_with_anti_affinity"):
            setattr(twin, name, copy(getattr(self, name)))
        for uid in removed:
            twin.remove(uid)
        for pod in added:
            twin.add(pod)
        return twin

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

    def port_taken(self, wanted: Port) -> bool:
        """Tell whether a host port is in use, on the same address or on all."""
        address, protocol, number = wanted
        return any(
            (protocol, number) == (used[1], used[2])
            and (address == used[0] or address in _EVERYWHERE or used[0] in _EVERYWHERE)
            for used in self.ports
        )


@dataclass(frozen=True, slots=True)
class Storage:
    """PersistentVolumeClaims, PersistentVolumes and StorageClasses."""

    claims: Mapping[Key, core_v1.PersistentVolumeClaim] = field(default_factory=dict)
    volumes: Mapping[str, core_v1.PersistentVolume] = field(default_factory=dict)
    classes: Mapping[str, storage_v1.StorageClass] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Snapshot:
    """All nodes with their pods, including assumed ones; `namespaces` holds the labels of each namespace."""

    nodes: Sequence[NodeInfo]
    namespaces: Mapping[str, Mapping[str, str]] = field(default_factory=dict)
    storage: Storage = field(default_factory=Storage)
    nominated: Mapping[str, Sequence[PodInfo]] = field(default_factory=dict)
    """Pods nominated to a node, by node name."""
    images: Mapping[str, int] = field(default_factory=dict)
    """Number of nodes that have an image, by image name."""
    devices: DeviceState = field(default_factory=DeviceState)
    has_anti_affinity: bool = True
    """Whether any pod may have required anti-affinity."""

    def pods_with_anti_affinity(self) -> Iterable[tuple[NodeInfo, PodInfo]]:
        """Yield pods with required anti-affinity, with their nodes."""
        for node in self.nodes if self.has_anti_affinity else ():
            for pod in node.pods_with_anti_affinity.values():
                yield node, pod

    def replace_node(self, node: NodeInfo) -> "Snapshot":
        """Return the snapshot with a changed version of one node."""
        nodes = tuple(node if known.name == node.name else known for known in self.nodes)
        return replace(self, nodes=nodes, has_anti_affinity=True)
