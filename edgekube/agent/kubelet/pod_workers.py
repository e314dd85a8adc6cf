"""Creates, updates and removes a worker for each pod on this node."""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from edgekube.agent.kubelet.admission.admitter import PodAdmission
from edgekube.agent.kubelet.common.loops import LoopSet, OnDemand
from edgekube.agent.kubelet.known_pods import KnownPods
from edgekube.agent.kubelet.offline.fencing import PodFence
from edgekube.agent.kubelet.pod.status_checkpoint import StatusCheckpoint
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.kubelet.static_pods.manifest import pod_from_api
from edgekube.agent.kubelet.static_pods.source import MirrorReporter, StaticPods
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.edge.offline_pods import stops_when_offline
from edgekube.api.edge.pod_rollouts import takes_part_in_update
from edgekube.api.resource import key_of
from edgekube.api.types import core_v1
from edgekube.lib.aio import Loop

if TYPE_CHECKING:
    from edgekube.agent.kubelet.rollouts.manager import PodRollouts


class PodWorkers:
    """Runs the pod workers. They keep their state if this component has to be restarted.

    Args:
        workers: The workers by pod UID. Only this class changes the dictionary.
        start_in_order: Suspends the pods after a reboot, and returns a function that resumes them.
        on_finished: Receives each pod whose worker has finished.
    """

    def __init__(  # noqa: PLR0913 - each argument is a separate dependency
        self,
        *,
        workers: dict[str, PodWorker],
        new_worker: Callable[[core_v1.Pod], PodWorker],
        cache: ClusterCache,
        static: StaticPods,
        known: KnownPods,
        reporter: MirrorReporter,
        status_checkpoint: StatusCheckpoint,
        admission: PodAdmission,
        fence: PodFence | None,
        rollouts: "OnDemand[PodRollouts]",
        start_in_order: Callable[[], Loop],
        on_finished: Callable[[core_v1.Pod], None],
    ) -> None:
        self._workers = workers
        self._new_worker = new_worker
        self._cache = cache
        self._static = static
        self._known = known
        self._reporter = reporter
        self._status_checkpoint = status_checkpoint
        self._admission = admission
        self._fence = fence
        self._rollouts = rollouts
        self._start_in_order = start_in_order
        self._on_finished = on_finished
        self._loops = LoopSet[str]()
        self._is_closed = False
        self.started = asyncio.Event()
        """Set while this component runs."""
        self.loaded = asyncio.Event()
        """Set when each pod of the first complete desired state has a worker."""

    async def run(self) -> None:
        """Run the workers until canceled. The containers must be listed first, or they would start again."""
        self.started.set()
        try:
            self._catch_up()
            await self._loops.run()
        finally:
            self.started.clear()

    def close(self) -> None:
        """Create no more workers, because the machine is shutting down."""
        self._is_closed = True

    def static_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        """Handle a static pod that was added, changed or removed."""
        if new is not None:
            self._reporter.adopt(new)
        self._pod_changed(old, new)

    def _catch_up(self) -> None:
        """Apply the changes that arrived while this component was not running."""
        for pod in self._static:
            with self._cache.errors.isolate(pod, component="kubelet"):
                self._pod_changed(None, pod)
        if not self.loaded.is_set():
            self._loops.start("load", self._load, name="load")
            return
        for pod in tuple(self._cache.pods):
            with self._cache.errors.isolate(pod, component="kubelet"):
                self._bound_changed(None, pod)

    async def _load(self) -> None:
        # An incomplete desired state may contain deleted pods, or lack the objects that a pod depends on.
        await self._cache.pods.synced.wait()
        if not self.loaded.is_set():
            self._cache.pods.subscribe(self._bound_changed)
            self.loaded.set()
        self._loops.start("boot-order", self._start_in_order(), name="boot-order")

    def _bound_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        """Handle a change of a pod that is bound to this node. Mirror pods are ignored."""
        if new is not None and self._known.offline_run(new) is not None:
            new = None
        self._pod_changed(pod_from_api(old), pod_from_api(new))

    def _pod_changed(self, old: core_v1.Pod | None, new: core_v1.Pod | None) -> None:
        if old is not None and (new is None or new.metadata.uid != old.metadata.uid):
            worker = self._workers.get(old.metadata.uid)
            if worker is not None and worker.has_exited:
                del self._workers[old.metadata.uid]
            elif worker is not None:
                worker.remove()
        if new is None or not self.started.is_set():
            return
        worker = self._workers.get(new.metadata.uid)
        if worker is not None:
            worker.update(new)
            self._sync_rollouts(worker)
        if (worker is None or (worker.has_exited and worker.state.removed)) and not self._is_closed:
            worker = self._workers[new.metadata.uid] = self._new_worker(new)
            if self._fence and stops_when_offline(new) and new is not self._static.get(key_of(new)):
                self._fence.add(worker)
            self._sync_rollouts(worker)
            work = partial(self._run_worker, worker, late=not self._admission.admit(worker))
            self._loops.start(new.metadata.uid, work, name=str(key_of(new)))

    def _sync_rollouts(self, worker: PodWorker) -> None:
        """Act on a pod's update annotations before its worker acts on the pod."""
        if worker.pod is self._static.get(key_of(worker.pod)):
            return
        if self._rollouts.loaded is not None or takes_part_in_update(worker.pod):
            self._rollouts.load().pod_changed(worker)

    async def _run_worker(self, worker: PodWorker, *, late: bool) -> None:
        with self._cache.errors.isolate(worker.pod, component="kubelet"):
            if late and worker.state.status is None:
                await self._admission.admit_late(worker)
            await worker.run()
            self._worker_finished(worker)
            return
        # The supervisor publishes this text on the Node. The original exception could quote a Secret.
        raise RuntimeError("the pod's worker has failed")

    def _worker_finished(self, worker: PodWorker) -> None:
        meta = worker.pod.metadata
        if worker.outcome is not None:
            self._status_checkpoint.remember_outcome(meta.uid, worker.outcome)
        # Keep a finished worker while its pod is still being deleted, so that the pod does not start again.
        current = next((pod for pod in self._cache.pods if pod.metadata.uid == meta.uid), None)
        if current is None or worker.state.removed:
            self._workers.pop(meta.uid, None)
        self._reporter.forget(meta.uid)
        self._admission.forget(meta.uid)
        self._on_finished(worker.pod)
        if current is not None and worker.state.removed:
            # The pod has returned during its cleanup, for example because a snapshot was restored.
            self._bound_changed(None, current)
        self._static.request_scan()
