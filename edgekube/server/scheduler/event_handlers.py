"""Keep the scheduler's cache and queue up to date from informer events."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

from edgekube.api.edge.node_conditions import lacks_memory_cgroup
from edgekube.api.edge.resource_claims import driver_resources
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.kinds import core_v1 as core
from edgekube.api.kinds import policy_v1 as policy
from edgekube.api.kinds import resource_v1 as resource
from edgekube.api.kinds import storage_v1 as storage
from edgekube.api.resource import Object, key_of
from edgekube.api.types import core_v1
from edgekube.client.control.informer import Informers
from edgekube.server.scheduler.cache import SchedulerCache
from edgekube.server.scheduler.node_info import pod_info
from edgekube.server.scheduler.plugins import ClusterEvent
from edgekube.server.scheduler.pod_resize import resources_changed
from edgekube.server.scheduler.queue import SchedulingQueue


class EventHandlers:
    """Watches the API objects that scheduler plugins read.

    It updates the scheduler's cache and its queue of pending pods when those objects change.
    """

    def __init__(
        self,
        informers: Informers,
        cache: SchedulerCache,
        queue: SchedulingQueue,
        should_schedule: Callable[[core_v1.Pod], bool],
    ) -> None:
        self._cache = cache
        self._queue = queue
        self._is_subscribed = False
        self._should_schedule = should_schedule
        self.storage_changed = asyncio.Event()
        """Set when a claim, volume, storage class or pod changes. It wakes the volume binder."""
        self._readers = (
            (informers.of(core.NAMESPACES), self._on_namespace),
            (informers.of(core.NODES), self._on_node),
            (informers.of(core.PERSISTENT_VOLUME_CLAIMS), self._on_claim),
            (informers.of(core.PERSISTENT_VOLUMES), partial(self._on_storage_object, cache.volumes)),
            (informers.of(storage.STORAGE_CLASSES), partial(self._on_storage_object, cache.classes)),
            (
                informers.of(resource.DEVICE_CLASSES),
                partial(self._on_device_object, cache.devices.class_changed),
            ),
            (
                informers.of(resource.DEVICE_TAINT_RULES),
                partial(self._on_device_object, cache.devices.rule_changed),
            ),
            (
                informers.of(resource.RESOURCE_SLICES),
                partial(self._on_device_object, cache.devices.slice_changed),
            ),
            (
                informers.of(resource.RESOURCE_CLAIMS),
                partial(self._on_device_object, cache.devices.claim_changed),
            ),
            (informers.of(core.PODS), self._on_pod),
            # Preemption reads this cache directly, and would ignore the budgets that are not listed yet.
            (informers.of(policy.POD_DISRUPTION_BUDGETS), lambda _old, _new: None),
        )

    async def start(self) -> None:
        """Subscribe to the informers and wait until they have synced."""
        if not self._is_subscribed:
            self._is_subscribed = True
            for reader, handler in self._readers:
                reader.subscribe(handler)  # type: ignore[arg-type] # each handler matches its reader's type
        for reader, _ in self._readers:
            await reader.synced.wait()

    def _on_namespace(self, old: core_v1.Namespace | None, new: core_v1.Namespace | None) -> None:
        if new is not None:
            self._cache.namespaces[new.metadata.name] = new.metadata.labels
        elif old is not None:
            self._cache.namespaces.pop(old.metadata.name, None)

    def _on_node(self, old: core_v1.Node | None, new: core_v1.Node | None) -> None:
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
        gained_memory_cgroup = lacks_memory_cgroup(old) and not lacks_memory_cgroup(new)
        upgraded = old.status.declared_features != new.status.declared_features
        if gained_memory_cgroup or upgraded or old.status.allocatable != new.status.allocatable:
            self._queue.on_cluster_event(ClusterEvent.NODE_RESOURCES)

    def _on_claim(
        self, old: core_v1.PersistentVolumeClaim | None, new: core_v1.PersistentVolumeClaim | None
    ) -> None:
        if new is not None:
            self._cache.claims[key_of(new)] = new
        elif old is not None:
            self._cache.claims.pop(key_of(old), None)
        self._notify_storage_changed()

    def _on_storage_object(self, by_name: dict[str, Any], old: Object | None, new: Object | None) -> None:
        if new is not None:
            by_name[new.metadata.name] = new
        elif old is not None:
            by_name.pop(old.metadata.name, None)
        self._notify_storage_changed()

    def _on_device_object(self, handler: Callable[[Any, Any], None], old: object, new: object) -> None:
        handler(old, new)
        self._queue.on_cluster_event(ClusterEvent.DEVICES)

    def _notify_storage_changed(self) -> None:
        self.storage_changed.set()
        self._queue.on_cluster_event(ClusterEvent.STORAGE)

    def _on_pod(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        if old is not None and (new is None or old.metadata.uid != new.metadata.uid):
            self._on_pod_removed(old)
        if new is None:
            return
        if new.status.phase in TERMINAL_PHASES:
            if old is None or old.status.phase not in TERMINAL_PHASES:
                self._on_pod_removed(new)
            return
        self._cache.set_pod(new)
        if new.spec.node_name:
            self._on_bound_pod(old, new)
        elif self._should_schedule(new):
            self._queue.set(new)
            if old is not None and driver_resources(old) != driver_resources(new):
                self._queue.on_cluster_event(ClusterEvent.NODE_RESOURCES)
            self._update_nomination(old, new)
        else:
            self._queue.drop(new.metadata.uid)

    def _on_bound_pod(self, old: core_v1.Pod | None, new: core_v1.Pod) -> None:
        self._queue.drop(new.metadata.uid)
        if old is None or not old.spec.node_name:
            self._update_nomination(old, new)
            self._queue.on_cluster_event(ClusterEvent.POD_ADDED)
            return
        if old.metadata.labels != new.metadata.labels:
            self._queue.on_cluster_event(ClusterEvent.POD_LABELS)
        if resources_changed(old, new):
            self.storage_changed.set()
            self._queue.on_cluster_event(ClusterEvent.POD_GONE)

    def _update_nomination(self, old: core_v1.Pod | None, new: core_v1.Pod) -> None:
        name = "" if new.spec.node_name else new.status.nominated_node_name
        if name or (old is not None and old.status.nominated_node_name):
            self._cache.nominate(pod_info(new), name)

    def _on_pod_removed(self, pod: core_v1.Pod) -> None:
        self._cache.remove_pod(pod.metadata.uid)
        self._queue.drop(pod.metadata.uid)
        if pod.status.nominated_node_name:
            self._cache.nominate(pod_info(pod), "")
        self.storage_changed.set()
        if pod.spec.node_name:
            self._queue.on_cluster_event(ClusterEvent.POD_GONE)
