"""Passes each change of an object or a resource to the pod workers and components that depend on it."""

import asyncio
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING

from edgekube.agent.kubelet.common.event_recorder import EventRecorder
from edgekube.agent.kubelet.common.loops import OnDemand
from edgekube.agent.kubelet.common.pod_spec import image_references
from edgekube.agent.kubelet.containers.freeze import Freezer
from edgekube.agent.kubelet.images.manager import NodeImages
from edgekube.agent.kubelet.orphans import OrphanCleaner
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.kubelet.status.budget import BudgetStatus
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.agent.state.reporter import Reporter
from edgekube.api.edge.budgets import OVER_BUDGET
from edgekube.api.edge.pushed_images import PushedImage, local_reference
from edgekube.api.helpers.pod_references import pod_claims, pod_config_map_names, pod_secret_names
from edgekube.api.helpers.trust_bundles import bundle_projections
from edgekube.api.resource import Key, Object, key_of
from edgekube.api.types import core_v1
from edgekube.client.control import object_errors
from edgekube.protocol.wire import ClaimExpansion

if TYPE_CHECKING:
    from edgekube.agent.kubelet.local_volumes.manager import LocalVolumes
    from edgekube.agent.kubelet.rollouts.manager import PodRollouts


class ChangeRouter:
    """Wakes whatever a change affects, so that the kubelet's components need not refer to each other."""

    def __init__(  # noqa: PLR0913 - each argument is a separate dependency
        self,
        *,
        cache: ClusterCache,
        workers: Mapping[str, PodWorker],
        images: NodeImages,
        freezer: Freezer,
        orphans: OrphanCleaner,
        rollouts: "OnDemand[PodRollouts]",
        local_volumes: "OnDemand[LocalVolumes]",
        reporter: Reporter,
        events: EventRecorder,
        status_changed: asyncio.Event,
    ) -> None:
        self._cache = cache
        self._workers = workers
        self._images = images
        self._freezer = freezer
        self._orphans = orphans
        self._rollouts = rollouts
        self._local_volumes = local_volumes
        self._reporter = reporter
        self._events = events
        self._status_changed = status_changed
        cache.config_maps.subscribe(self._config_map_changed)
        cache.resource_claims.subscribe(lambda _old, _new: self.plugins_changed())
        cache.secrets.subscribe(self._secret_changed)
        cache.pushed_images.subscribe(self._pushed_image_changed)
        cache.claims.subscribe(self._claim_changed)
        cache.volumes.subscribe(self._persistent_volume_changed)
        cache.trust_bundles.subscribe(self._trust_bundle_changed)
        for storage in (cache.csi_drivers, cache.attachments):
            storage.subscribe(lambda _old, _new: self.plugins_changed())
        cache.local_volumes.subscribe(lambda _old, _new: local_volumes.request())
        cache.errors.subscribe(self._record_error)

    def containers_changed(self, uid: str) -> None:
        """Handle a change of a container that belongs to the pod with this UID."""
        if self._local_volumes.loaded is not None:
            self._local_volumes.loaded.pods_changed()
        worker = self._workers.get(uid)
        if worker is not None and not worker.finished:
            worker.wake()
        else:
            self._orphans.request_scan()

    def pod_status_changed(self) -> None:
        """Check the updates again, because their progress depends on the status of pods."""
        if self._rollouts.loaded is not None:
            self._rollouts.loaded.wake()

    def pod_finished(self, pod: core_v1.Pod) -> None:
        """Release what the node has kept for a pod whose worker has finished."""
        self._freezer.forget(pod.metadata.uid)
        self._images.forget(image_references(pod))
        self.pod_status_changed()
        self._orphans.request_scan()

    def network_opened(self) -> None:
        """Continue the work that has waited for the pod network."""
        for worker in self._workers.values():
            worker.wake()
        self._status_changed.set()
        self._orphans.request_scan()

    def plugins_changed(self) -> None:
        """Report that devices or drivers have changed, and immediately retry pods that wait for them."""
        self._status_changed.set()
        for worker in self._workers.values():
            if worker.state.sandbox or worker.state.failures:
                worker.sources_changed()
            worker.wake()

    def images_loaded(self) -> None:
        """Retry the pods and downloads that wait for an image."""
        for worker in self._workers.values():
            worker.retry_images()
        self._images.retry_downloads()
        self._status_changed.set()

    def budget_changed(self, previous: BudgetStatus, after: BudgetStatus) -> None:
        """Apply a new state of the node's daily budgets to image pulls, and record an event."""
        self._images.defer_large_pulls(after.pulls_wait)
        self.images_loaded()
        if self._rollouts.loaded is not None and after.pulls_wait != previous.pulls_wait:
            self._rollouts.loaded.restart_downloads()
        if after.is_over != previous.is_over:
            _, reason, message = after.conditions[OVER_BUDGET]
            self._events.node_event(reason, message, warning=after.is_over)

    def report_expansion(self, pod: core_v1.Pod, report: ClaimExpansion) -> None:
        """Report the result of expanding a volume on its claim and on its pod."""
        self._reporter.claim_expansion(report)
        if report.error:
            text = f'MountVolume.NodeExpandVolume failed for claim "{report.name}": {report.error}'
            self._events.pod_event(pod, "VolumeResizeFailed", text, warning=True)
        else:
            text = f'MountVolume.NodeExpandVolume succeeded for claim "{report.name}"'
            self._events.pod_event(pod, "FileSystemResizeSuccessful", text)

    def _record_error(self, obj: Object, _component: str, message: str) -> None:
        # A node may write events only about itself and its pods. The message names any other object.
        if isinstance(obj, core_v1.Pod) and self._cache.cron_pods.get(key_of(obj)) is not obj:
            self._events.pod_event(obj, object_errors.REASON, message, warning=True)
        else:
            self._events.node_event(object_errors.REASON, message, warning=True)

    def _config_map_changed(self, old: core_v1.ConfigMap | None, new: core_v1.ConfigMap | None) -> None:
        self._source_changed(new or old, pod_config_map_names)

    def _secret_changed(self, old: core_v1.Secret | None, new: core_v1.Secret | None) -> None:
        self._source_changed(new or old, pod_secret_names)
        self._images.retry_downloads()

    def _claim_changed(
        self, _old: core_v1.PersistentVolumeClaim | None, new: core_v1.PersistentVolumeClaim | None
    ) -> None:
        self._source_changed(new, lambda pod: {key.name for key, _ in pod_claims(pod)})

    def _persistent_volume_changed(
        self, _old: core_v1.PersistentVolume | None, new: core_v1.PersistentVolume | None
    ) -> None:
        if new is not None and (claim := new.spec.claim_ref) is not None:
            self._claim_changed(None, self._cache.claims.get(Key(claim.namespace, claim.name)))

    def _trust_bundle_changed(self, _old: Object | None, _new: Object | None) -> None:
        for worker in self._workers.values():
            if any(bundle_projections(worker.pod)):
                worker.sources_changed()

    def _source_changed(self, source: Object | None, used: Callable[[core_v1.Pod], set[str]]) -> None:
        if source is None:
            return
        for worker in self._workers.values():
            same_namespace = worker.pod.metadata.namespace == source.metadata.namespace
            if same_namespace and source.metadata.name in used(worker.pod):
                worker.sources_changed()

    def _pushed_image_changed(self, old: PushedImage | None, _new: PushedImage | None) -> None:
        if old is not None:
            self._images.forget([local_reference(old)])
        self.images_loaded()
