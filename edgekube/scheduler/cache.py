"""Scheduler cache: nodes with their pods, including pods assumed to be bound before the API confirms it."""

from collections import Counter
from collections.abc import Mapping
from operator import attrgetter

import msgspec

from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, storage_v1
from edgekube.scheduler.devices.state import DeviceState
from edgekube.scheduler.node_info import NodeInfo, PodInfo, Snapshot, Storage, pod_info, updated_pod_info

_COUNTED = attrgetter("requests", "ports", "owner", "anti_affinity")


class SchedulerCache:
    """Nodes, pods and volumes, updated one event at a time; pods of unknown nodes are kept for later."""

    def __init__(self) -> None:
        self._nodes: dict[str, NodeInfo] = {}
        self._order: tuple[NodeInfo, ...] = ()
        self._images: Counter[str] = Counter()
        self._waiting: dict[str, dict[str, PodInfo]] = {}
        self._where: dict[str, str] = {}
        self._anti_affine: set[str] = set()
        self._assumed: set[str] = set()
        self._nominated: dict[str, dict[str, PodInfo]] = {}
        self.namespaces: dict[str, Mapping[str, str]] = {}
        self.claims: dict[Key, core_v1.PersistentVolumeClaim] = {}
        self.volumes: dict[str, core_v1.PersistentVolume] = {}
        self.classes: dict[str, storage_v1.StorageClass] = {}
        self.devices = DeviceState()
        self.storage = Storage(self.claims, self.volumes, self.classes)

    def __len__(self) -> int:
        return len(self._nodes)

    def snapshot(self) -> Snapshot:
        """Return the current state; valid until the next update."""
        nominated = {name: tuple(pods.values()) for name, pods in self._nominated.items()}
        return Snapshot(
            self._order,
            self.namespaces,
            self.storage,
            nominated,
            self._images,
            self.devices,
            bool(self._anti_affine),
        )

    def node(self, name: str) -> NodeInfo | None:
        """Return one node."""
        return self._nodes.get(name)

    def nominate(self, pod: PodInfo, node: str) -> None:
        """Reserve room on `node` for a pod that preempted others; "" ends the reservation."""
        for name in tuple(self._nominated):
            pods = self._nominated[name]
            if pods.pop(pod.uid, None) is not None and not pods:
                del self._nominated[name]
        if node:
            self._nominated.setdefault(node, {})[pod.uid] = pod

    def nominated(self, node: str) -> tuple[PodInfo, ...]:
        """Return the pods nominated to `node`."""
        return tuple(self._nominated.get(node, {}).values())

    def set_node(self, node: core_v1.Node) -> None:
        """Add or update a node."""
        name = node.metadata.name
        known = self._nodes.get(name)
        if known is not None:
            self._images.subtract(known.images.keys())
            known.update(node)
            self._images.update(known.images.keys())
            return
        self._nodes[name] = info = NodeInfo(node)
        self._images.update(info.images.keys())
        for pod in self._waiting.pop(name, {}).values():
            info.add(pod)
        self._order = tuple(self._nodes.values())

    def remove_node(self, name: str) -> None:
        """Remove a node; its pods are kept in case it comes back."""
        info = self._nodes.pop(name, None)
        if info is None:
            return
        self._images.subtract(info.images.keys())
        if info.pods:
            self._waiting[name] = dict(info.pods)
        self._order = tuple(self._nodes.values())

    def set_pod(self, pod: core_v1.Pod) -> None:
        """Add or update a pod; one that has terminated or has no node uses no resources."""
        uid = pod.metadata.uid
        if pod.status.phase in TERMINAL_PHASES:
            self.remove_pod(uid)
        elif pod.spec.node_name:
            self._assumed.discard(uid)
            self._seen(pod, pod.spec.node_name)
        elif uid not in self._assumed:
            self.remove_pod(uid)

    def _seen(self, pod: core_v1.Pod, name: str) -> None:
        """Count a pod on its node; a newer form of one that is there changes its sums only if it must."""
        uid = pod.metadata.uid
        node = self._nodes.get(name)
        known = node.pods.get(uid) if node is not None else None
        if node is None or known is None:
            self._put(pod_info(pod), name)
            return
        info = updated_pod_info(known, pod)
        if _COUNTED(info) == _COUNTED(known):
            node.replace_pod(info)
        else:
            self._put(info, name)

    def assume(self, pod: PodInfo, node: str) -> None:
        """Count a pod on the node chosen for it before the API confirms."""
        spec = msgspec.structs.replace(pod.pod.spec, node_name=node)
        placed = msgspec.structs.replace(pod.pod, spec=spec)
        self._assumed.add(pod.uid)
        self._put(pod.of(placed), node)

    def forget(self, uid: str) -> None:
        """Undo `assume`; a confirmed pod stays."""
        if uid in self._assumed:
            self.remove_pod(uid)

    def remove_pod(self, uid: str) -> None:
        """Remove a pod and free its resources."""
        self._assumed.discard(uid)
        self._anti_affine.discard(uid)
        name = self._where.pop(uid, None)
        if name is None:
            return
        if name in self._nodes:
            self._nodes[name].remove(uid)
            return
        waiting = self._waiting.get(name, {})
        waiting.pop(uid, None)
        if not waiting:
            self._waiting.pop(name, None)

    def _put(self, pod: PodInfo, name: str) -> None:
        assumed = pod.uid in self._assumed
        self.remove_pod(pod.uid)
        if assumed:
            self._assumed.add(pod.uid)
        self._where[pod.uid] = name
        if pod.anti_affinity:
            self._anti_affine.add(pod.uid)
        if name in self._nodes:
            self._nodes[name].add(pod)
        else:
            self._waiting.setdefault(name, {})[pod.uid] = pod
