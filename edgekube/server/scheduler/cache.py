"""Cache the nodes and their pods for the scheduler.

The cache includes assumed pods, which the scheduler has placed but whose binding the API server has not
confirmed yet.
"""

from collections import Counter
from collections.abc import Mapping
from operator import attrgetter

import msgspec

from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, storage_v1
from edgekube.server.scheduler.devices.state import DeviceState
from edgekube.server.scheduler.downloads import Downloads
from edgekube.server.scheduler.node_info import (
    NodeInfo,
    PodInfo,
    Snapshot,
    Storage,
    pod_info,
    updated_pod_info,
)

_COUNTED = attrgetter("requests", "ports", "owner", "anti_affinity")


class SchedulerCache:
    """The scheduler's view of nodes, pods and volumes, updated from watch events.

    A pod on an unknown node is remembered until that node appears.
    """

    def __init__(self) -> None:
        self._nodes: dict[str, NodeInfo] = {}
        self._order: tuple[NodeInfo, ...] = ()
        self._images: Counter[str] = Counter()
        self._pods_on_unknown_nodes: dict[str, dict[str, PodInfo]] = {}
        self._node_by_pod: dict[str, str] = {}
        self._anti_affine: set[str] = set()
        self._assumed: set[str] = set()
        self._nominated: dict[str, dict[str, PodInfo]] = {}
        self.namespaces: dict[str, Mapping[str, str]] = {}
        self.claims: dict[Key, core_v1.PersistentVolumeClaim] = {}
        self.volumes: dict[str, core_v1.PersistentVolume] = {}
        self.classes: dict[str, storage_v1.StorageClass] = {}
        self.downloads = Downloads()
        self.devices = DeviceState()
        self.storage = Storage(self.claims, self.volumes, self.classes)

    def __len__(self) -> int:
        return len(self._nodes)

    def labels_of(self, node: str) -> Mapping[str, str]:
        """Return the labels of a node. An unknown node has none."""
        return self._nodes[node].labels if node in self._nodes else {}

    def snapshot(self) -> Snapshot:
        """Return a view of the cached nodes and pods, which is valid until the cache next changes."""
        nominated = {name: tuple(pods.values()) for name, pods in self._nominated.items()}
        return Snapshot(
            self._order,
            self.namespaces,
            self.storage,
            nominated,
            self._images,
            self.devices,
            bool(self._anti_affine),
            downloads=self.downloads,
        )

    def node(self, name: str) -> NodeInfo | None:
        """Return the node with this name, or None if it is unknown."""
        return self._nodes.get(name)

    def nominate(self, pod: PodInfo, node: str) -> None:
        """Reserve capacity on `node` for a pod that preempted other pods.

        If `node` is "", the pod's reservation is removed.
        """
        for name in tuple(self._nominated):
            pods = self._nominated[name]
            if pods.pop(pod.uid, None) is not None and not pods:
                del self._nominated[name]
        if node:
            self._nominated.setdefault(node, {})[pod.uid] = pod

    def nominated(self, node: str) -> tuple[PodInfo, ...]:
        """Return the pods that have preempted other pods and are nominated to run on `node`."""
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
        for pod in self._pods_on_unknown_nodes.pop(name, {}).values():
            info.add(pod)
        self._order = tuple(self._nodes.values())

    def remove_node(self, name: str) -> None:
        """Remove a node. Its pods are remembered in case the node is added again."""
        info = self._nodes.pop(name, None)
        if info is None:
            return
        self._images.subtract(info.images.keys())
        if info.pods:
            self._pods_on_unknown_nodes[name] = dict(info.pods)
        self._order = tuple(self._nodes.values())

    def set_pod(self, pod: core_v1.Pod) -> None:
        """Add or update a pod. A terminated or unscheduled pod uses no node's resources."""
        uid = pod.metadata.uid
        if pod.status.phase in TERMINAL_PHASES:
            self.remove_pod(uid)
        elif pod.spec.node_name:
            self._assumed.discard(uid)
            self.downloads.observe(pod, is_new=uid not in self._node_by_pod)
            self._set_bound_pod(pod, pod.spec.node_name)
        elif uid not in self._assumed:
            self.remove_pod(uid)

    def _set_bound_pod(self, pod: core_v1.Pod, name: str) -> None:
        """Add or update a bound pod, recalculating its node's totals only if necessary."""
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
        """Count a pod on its selected node before the API server confirms the binding."""
        spec = msgspec.structs.replace(pod.pod.spec, node_name=node)
        placed = msgspec.structs.replace(pod.pod, spec=spec)
        self._assumed.add(pod.uid)
        self.downloads.use(placed, node)
        self._put(pod.of(placed), node)

    def forget(self, uid: str) -> None:
        """Remove a pod that `assume` counted on a node before the pod was bound.

        The pod is kept if the API server has already confirmed its binding.
        """
        if uid in self._assumed:
            self.remove_pod(uid)

    def remove_pod(self, uid: str) -> None:
        """Remove a pod and free its resources."""
        self._assumed.discard(uid)
        self._anti_affine.discard(uid)
        name = self._node_by_pod.pop(uid, None)
        if name is None:
            return
        if name in self._nodes:
            self._nodes[name].remove(uid)
            return
        waiting = self._pods_on_unknown_nodes.get(name, {})
        waiting.pop(uid, None)
        if not waiting:
            self._pods_on_unknown_nodes.pop(name, None)

    def _put(self, pod: PodInfo, name: str) -> None:
        assumed = pod.uid in self._assumed
        self.remove_pod(pod.uid)
        if assumed:
            self._assumed.add(pod.uid)
        self._node_by_pod[pod.uid] = name
        if pod.anti_affinity:
            self._anti_affine.add(pod.uid)
        if name in self._nodes:
            self._nodes[name].add(pod)
        else:
            self._pods_on_unknown_nodes.setdefault(name, {})[pod.uid] = pod
