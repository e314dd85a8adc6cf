"""Event handlers: keep the scheduler's cache and queue up to date from informers."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from edgekube.api.edge.node_conditions import lacks_memory_cgroup
from edgekube.api.edge.resource_claims import driver_resources
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import resource_v1 as resource
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1, storage_v1
from edgekube.control.informer import Informers
from edgekube.scheduler.cache import SchedulerCache
from edgekube.scheduler.node_info import pod_info
from edgekube.scheduler.plugins import ClusterEvent
from edgekube.scheduler.pod_resize import resources_changed
from edgekube.scheduler.queue import SchedulingQueue


class EventHandlers:
    """Subscribes to all kinds that plug-ins read, and passes cluster events to the queue."""

    def __init__(
        self,
        informers: Informers,
        cache: SchedulerCache,
        queue: SchedulingQueue,
        ours: Callable[[core_v1.Pod], bool],
    ) -> None:
        self._cache = cache
        self._queue = queue
        self._ours = ours
        self.storage_changed = asyncio.Event()
        """Set when a claim or pod changed, for those who wait for volumes."""
        self._readers = (
            (informers.of(core.NAMESPACES), self._namespace),
            (informers.of(core.NODES), self._node),
            (informers.of(core.PERSISTENT_VOLUME_CLAIMS), self._claim),
            (informers.of(core.PERSISTENT_VOLUMES), self._volume),
            (informers.of(storage.STORAGE_CLASSES), self._class),
            (informers.of(resource.DEVICE_CLASSES), partial(self._devices, cache.devices.class_changed)),
            (informers.of(resource.DEVICE_TAINT_RULES), partial(self._devices, cache.devices.rule_changed)),
            (informers.of(resource.RESOURCE_SLICES), partial(self._devices, cache.devices.slice_changed)),
            (informers.of(resource.RESOURCE_CLAIMS), partial(self._devices, cache.devices.claim_changed)),
            (informers.of(core.PODS), self._pod),
        )

    async def start(self) -> None:
        """Subscribe and wait until the informers have synced."""
        for reader, follow in self._readers:
            reader.subscribe(follow)  # type: ignore[arg-type] # each function follows its own reader's type
        for reader, _ in self._readers:
            await reader.synced.wait()

    def _namespace(self, old: core_v1.Namespace | None, new: core_v1.Namespace | None) -> None:
        if new is not None:
            self._cache.namespaces[new.metadata.name] = new.metadata.labels
        elif old is not None:
            self._cache.namespaces.pop(old.metadata.name, None)

    def _node(self, old: core_v1.Node | None, new: core_v1.Node | None) -> None:
        if new is None:
            if old is not None:
                self._cache.remove_node(old.metadata.name)
            return
        self._cache.set_node(new)
        if old is None:
            self._queue.on_cluster_event(ClusterEvent.NODE_ADDED)
            return
        if old.metadata.labels != new.metadata.labels:
            self._queue.on_cluster_event(ClusterEvent.NODE_LABELS)
        if (old.spec.taints, old.spec.unschedulable) != (new.spec.taints, new.spec.unschedulable):
            self._queue.on_cluster_event(ClusterEvent.NODE_TAINTS)
        mended = lacks_memory_cgroup(old) and not lacks_memory_cgroup(new)
        upgraded = old.status.declared_features != new.status.declared_features
        if mended or upgraded or old.status.allocatable != new.status.allocatable:
            self._queue.on_cluster_event(ClusterEvent.NODE_RESOURCES)

    def _claim(
        self, old: core_v1.PersistentVolumeClaim | None, new: core_v1.PersistentVolumeClaim | None
    ) -> None:
        if new is not None:
            self._cache.claims[key_of(new)] = new
        elif old is not None:
            self._cache.claims.pop(key_of(old), None)
        self._storage()

    def _volume(self, old: core_v1.PersistentVolume | None, new: core_v1.PersistentVolume | None) -> None:
        if new is not None:
            self._cache.volumes[new.metadata.name] = new
        elif old is not None:
            self._cache.volumes.pop(old.metadata.name, None)
        self._storage()

    def _class(self, old: storage_v1.StorageClass | None, new: storage_v1.StorageClass | None) -> None:
        if new is not None:
            self._cache.classes[new.metadata.name] = new
        elif old is not None:
            self._cache.classes.pop(old.metadata.name, None)
        self._storage()

    def _devices(self, follow: Callable[[Any, Any], None], old: object, new: object) -> None:
        follow(old, new)
        self._queue.on_cluster_event(ClusterEvent.DEVICES)

    def _storage(self) -> None:
        self.storage_changed.set()
        self._queue.on_cluster_event(ClusterEvent.STORAGE)

    def _pod(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        if old is not None and (new is None or old.metadata.uid != new.metadata.uid):
            self._gone(old)
        if new is None:
            return
        if new.status.phase in TERMINAL_PHASES:
            if old is None or old.status.phase not in TERMINAL_PHASES:
                self._gone(new)
            return
        self._cache.set_pod(new)
        if new.spec.node_name:
            self._placed(old, new)
        elif self._ours(new):
            self._queue.set(new)
            if old is not None and driver_resources(old) != driver_resources(new):
                self._queue.on_cluster_event(ClusterEvent.NODE_RESOURCES)
            self._nominated(old, new)
        else:
            self._queue.drop(new.metadata.uid)

    def _placed(self, old: core_v1.Pod | None, new: core_v1.Pod) -> None:
        self._queue.drop(new.metadata.uid)
        if old is None or not old.spec.node_name:
            self._nominated(old, new)
            self._queue.on_cluster_event(ClusterEvent.POD_ADDED)
        elif old.metadata.labels != new.metadata.labels:
            self._queue.on_cluster_event(ClusterEvent.POD_LABELS)
        elif resources_changed(old, new):
            self.storage_changed.set()
            self._queue.on_cluster_event(ClusterEvent.POD_GONE)

    def _nominated(self, old: core_v1.Pod | None, new: core_v1.Pod) -> None:
        name = "" if new.spec.node_name else new.status.nominated_node_name
        if name or (old is not None and old.status.nominated_node_name):
            self._cache.nominate(pod_info(new), name)

    def _gone(self, pod: core_v1.Pod) -> None:
        self._cache.remove_pod(pod.metadata.uid)
        self._queue.drop(pod.metadata.uid)
        if pod.status.nominated_node_name:
            self._cache.nominate(pod_info(pod), "")
        self.storage_changed.set()
        if pod.spec.node_name:
            self._queue.on_cluster_event(ClusterEvent.POD_GONE)
