"""Looks up the pods of this node, which come from the server, from manifests and from offline CronJobs."""

from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING

from edgekube.agent.kubelet.common.loops import OnDemand
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.kubelet.static_pods.source import StaticPods
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.edge.standby_images import image_holder
from edgekube.api.helpers.mirror_pods import is_mirror_pod
from edgekube.api.resource import Key
from edgekube.api.types import core_v1

if TYPE_CHECKING:
    from edgekube.agent.kubelet.rollouts.manager import PodRollouts


class KnownPods:
    """A read-only view of this node's pods. `offline_run` is described in `KubeletHooks`."""

    def __init__(
        self,
        *,
        cache: ClusterCache,
        static: StaticPods,
        workers: Mapping[str, PodWorker],
        containers: ContainerCache,
        rollouts: "OnDemand[PodRollouts]",
        offline_run: Callable[[core_v1.Pod], core_v1.Pod | None],
    ) -> None:
        self._cache = cache
        self._static = static
        self._workers = workers
        self._containers = containers
        self._rollouts = rollouts
        self._offline_run = offline_run

    def find(self, key: Key, uid: str) -> core_v1.Pod | None:
        """Return the pod on this node that corresponds to a pod in the API, or None.

        For a mirror pod, this is the static pod. An empty `uid` matches any UID.
        """
        pod = self._cache.pods.get(key) or self._static.get(key)
        if pod is None or (uid and pod.metadata.uid != uid):
            return None
        if is_mirror_pod(pod):
            return self._static.get(key) or pod
        return self.offline_run(pod) or pod

    def offline_run(self, pod: core_v1.Pod) -> core_v1.Pod | None:
        """Return the pod that this node created offline for the same CronJob run as `pod`.

        `pod` is a pod from the server. If it matches such a run, it does not run the Job a second time.
        Return None if there is no such pod, or if `pod` already has a worker.
        """
        return None if pod.metadata.uid in self._workers else self._offline_run(pod)

    def is_known(self, uid: str) -> bool:
        """Return whether a pod is still known, so that its containers, network and files must be kept.

        A pod whose worker has finished counts as unknown, even if it is still in the cluster cache.
        """
        worker = self._workers.get(uid)
        if worker is not None:
            return not worker.finished
        return any(pod.metadata.uid == uid for pod in (*self._cache.pods, *self._static))

    def is_alive(self, uid: str) -> bool:
        """Return whether a pod has a worker that has not finished its cleanup."""
        worker = self._workers.get(uid)
        return worker is not None and not worker.finished

    def is_terminated(self, uid: str) -> bool:
        """Return whether a pod has reached its final status."""
        worker = self._workers.get(uid)
        return worker is not None and worker.state.final

    def image_users(self) -> Iterator[core_v1.Pod]:
        """Yield the pods whose images are needed. Terminated pods need none."""
        yield from self._static
        yield from self._cache.cron_pods
        yield from map(image_holder, self._cache.local_volumes)
        yield from (pod for pod in self._cache.pods if not self.is_terminated(pod.metadata.uid))
        yield from (worker.pod for worker in self._workers.values() if worker.active)
        if self._rollouts.loaded is not None:
            yield from self._rollouts.loaded.previous_versions()

    def image_users_if_loaded(self) -> Iterator[core_v1.Pod] | None:
        """Return `image_users()`, or None until the desired state, manifests and containers are loaded."""
        events = (self._cache.pods.synced, self._static.loaded, self._containers.synced)
        return self.image_users() if all(event.is_set() for event in events) else None
