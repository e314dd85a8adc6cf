"""Finds and stops the pods that use a volume."""

import asyncio
from collections.abc import Mapping
from dataclasses import dataclass

from edgekube.agent.kubelet.common.container_labels import CONTAINER_NAME, POD_NAMESPACE, POD_UID
from edgekube.agent.kubelet.common.pod_spec import grace_of
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.pod.container_spec import pod_cgroup
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.kubelet.volumes.host_path import host_paths_into
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.helpers.pod_references import pod_claims
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.client.control.object_cache import Lister
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.runtime.base import ContainerInfo, ContainerManager, ContainerPhase

POLL_SECONDS = 0.2


@dataclass(frozen=True, slots=True, kw_only=True)
class VolumeUsers:
    """The pods on this node, grouped by the volumes that they use."""

    config: KubeletConfig
    claims: Lister[core_v1.PersistentVolumeClaim]
    workers: Mapping[str, PodWorker]
    containers: ContainerCache
    runtime: ContainerManager

    def running(self, volume: LocalVolume) -> dict[str, str]:
        """Return the cgroups of the pods that may be writing to a volume, by pod UID."""
        found = {
            worker.pod.metadata.uid: pod_cgroup(self.config, worker.pod)
            for worker in self._of(volume)
            if worker.running or self._is_starting(worker) or self._unstarted(worker)
        }
        return found | dict.fromkeys(self._orphans(volume) if volume.spec.handover else (), "")

    def pod_uids(self, volume: LocalVolume) -> frozenset[str]:
        """Return the UIDs of all pods that use a volume."""
        return frozenset(worker.pod.metadata.uid for worker in self._claiming(volume))

    def has_permanent_pod(self, volume: LocalVolume) -> bool:
        """Return whether a volume has a pod that should always run, even if it is not running now."""
        return any(worker.active and _always_restarts(worker.pod) for worker in self._of(volume))

    def uninterruptible(self, volume: LocalVolume) -> list[str]:
        """Return the names of the running pods that might not start again after `stop`."""
        running = self.running(volume)
        pods = (worker.pod for worker in self._of(volume) if worker.pod.metadata.uid in running)
        return sorted(pod.metadata.name for pod in pods if not _always_restarts(pod))

    def fs_groups(self, volume: LocalVolume) -> set[int]:
        """Return the fsGroup of each pod that uses a volume and has one."""
        contexts = (worker.pod.spec.security_context for worker in self._claiming(volume))
        return {each.fs_group for each in contexts if each and each.fs_group is not None}

    def retry(self, volume: LocalVolume) -> None:
        """Make the pods of a volume set up their volumes again, without waiting for their back-off."""
        for worker in self._of(volume):
            worker.sources_changed()

    async def stop(self, volume: LocalVolume) -> None:
        """Stop all containers of a volume's pods. The caller must already refuse to start new ones.

        Raises:
            ContainerRuntimeError: A container cannot be removed.
        """
        holder = f"volume/{volume.metadata.name}"
        try:
            while self.running(volume) or self._orphans(volume):
                for worker in self._of(volume):
                    if worker.running and holder not in worker.suspensions:
                        worker.suspend(grace_of(worker.pod), holder=holder)
                    if not self._is_starting(worker):
                        await self._remove_unstarted(worker)
                await asyncio.sleep(POLL_SECONDS)
        finally:
            for worker in self.workers.values():
                worker.resume(holder)

    async def _remove_unstarted(self, worker: PodWorker) -> None:
        """Remove containers that were only created, because their subPath mounts refer to the old data."""
        for info in self._unstarted(worker):
            await self.runtime.remove(info.id)
            worker.state.attempts.pop(info.labels.get(CONTAINER_NAME, ""), None)
            await self.containers.refresh(info.id)

    def _of(self, volume: LocalVolume) -> list[PodWorker]:
        claiming = self._claiming(volume)
        return [
            worker
            for worker in self.workers.values()
            if worker in claiming or any(host_paths_into(worker.pod, [volume], node=self.config.node_name))
        ]

    def _claiming(self, volume: LocalVolume) -> list[PodWorker]:
        return [
            worker
            for worker in self.workers.values()
            if any(self._is_claim_of(volume, key) for key, _ in pod_claims(worker.pod))
        ]

    def _is_claim_of(self, volume: LocalVolume, key: Key) -> bool:
        if (claim := self.claims.get(key)) is not None:
            return claim.spec.volume_name == volume.metadata.name
        # The claim of a pod that was deleted by force leaves the cache before the containers have stopped.
        return key == Key(volume.spec.claim_namespace, volume.spec.claim_name)

    def _is_starting(self, worker: PodWorker) -> bool:
        return self.containers.is_starting(worker.pod.metadata.uid)

    def _unstarted(self, worker: PodWorker) -> list[ContainerInfo]:
        return [
            info
            for info in self.containers.of_pod(worker.pod.metadata.uid)
            if info.phase is ContainerPhase.CREATED and info.id not in worker.state.start_errors
        ]

    def _orphans(self, volume: LocalVolume) -> set[str]:
        """Return the running pods in a volume's namespace that were deleted while the agent was stopped.

        Their volumes are unknown. The orphan cleaner stops them.
        """
        return {
            info.labels.get(POD_UID, "")
            for info in self.containers.all()
            if info.phase is ContainerPhase.RUNNING
            and info.labels.get(POD_NAMESPACE) == volume.spec.claim_namespace
        } - self.workers.keys()


def _always_restarts(pod: core_v1.Pod) -> bool:
    return all((each.restart_policy or pod.spec.restart_policy) == "Always" for each in pod.spec.containers)
