"""Removes containers, network namespaces, directories and cgroups that belong to no known pod."""

import asyncio
import logging
from collections.abc import Callable

from edgekube.agent.kubelet.common import container_labels
from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.containers.cgroup_cleanup import pod_cgroups, remove_cgroup
from edgekube.agent.kubelet.plugins.dra_manager import DraManager
from edgekube.agent.kubelet.pod.status_checkpoint import StatusCheckpoint
from edgekube.agent.kubelet.status.network_state import NetworkState
from edgekube.agent.kubelet.volumes.manager import VolumeManager
from edgekube.config.kubelet import KubeletConfig
from edgekube.host.runtime.base import ContainerInfo, ContainerManager, ContainerPhase
from edgekube.lib.backoff import Backoff
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.tasks import gather

log = logging.getLogger(__name__)

STOP_GRACE_SECONDS = 10.0
RETRY_SECONDS = 30.0
CGROUP_RETRY_SECONDS = 6.0
"""The first retry delay for busy cgroups. The runtime's monitor processes stay for 5 s after an exec."""


class OrphanCleaner:
    """Removes orphaned pod resources. `known` takes a pod UID and returns whether that pod exists."""

    def __init__(
        self,
        *,
        config: KubeletConfig,
        runtime: ContainerManager,
        containers: ContainerCache,
        network: NetworkState,
        volumes: VolumeManager,
        dra: DraManager,
        status_checkpoint: StatusCheckpoint,
        pods_synced: asyncio.Event,
        known: Callable[[str], bool],
    ) -> None:
        self._config = config
        self._runtime = runtime
        self._containers = containers
        self._network = network
        self._volumes = volumes
        self._dra = dra
        self._status_checkpoint = status_checkpoint
        self._pods_synced = pods_synced
        self._known = known
        self._retry: asyncio.TimerHandle | None = None
        self._wake = asyncio.Event()
        self._backoff = Backoff[str](first=CGROUP_RETRY_SECONDS, limit=600.0)

    def request_scan(self) -> None:
        """Schedule a scan for containers, directories and other leftovers of unknown pods."""
        self._wake.set()

    async def run(self) -> None:
        """Remove leftovers of unknown pods whenever a scan is requested, until the task is canceled."""
        await self._pods_synced.wait()
        await self._containers.synced.wait()
        self.request_scan()
        while True:
            await self._wake.wait()
            self._wake.clear()
            try:
                await self._sweep()
            except (EdgekubeError, OSError) as error:
                log.warning("cannot clean up after unknown pods, retrying: %s", error)
                self._schedule_retry()

    def _schedule_retry(self) -> None:
        if self._retry is not None:
            self._retry.cancel()
        self._retry = asyncio.get_running_loop().call_later(RETRY_SECONDS, self.request_scan)

    async def _sweep(self) -> None:
        orphans = [
            i for i in self._containers.all() if not self._known(i.labels.get(container_labels.POD_UID, ""))
        ]
        if orphans:
            await gather(*(self._remove_container(info) for info in orphans))
        network = self._network.pod_network
        if network is not None:
            for attachment in await network.list():
                if not self._known(attachment.uid):
                    log.info("removing the network of unknown pod %s", attachment.uid)
                    await network.detach(attachment.uid)
        await self._remove_folders()
        for uid in self._status_checkpoint.uids():
            if not self._known(uid):
                self._status_checkpoint.forget(uid)
        if self._remove_cgroups():
            self._backoff.forget("cgroups")
        else:
            asyncio.get_running_loop().call_later(self._backoff.next("cgroups"), self.request_scan)
        await gather(*(self._dra.unprepare(uid) for uid in self._dra.pods() if not self._known(uid)))

    async def _remove_folders(self) -> None:
        for folder in await asyncio.to_thread(self._folders):
            if not self._known(folder.uid):
                try:
                    await self._volumes.remove(folder, everything=True)
                except EdgekubeError as error:
                    # A volume whose driver is gone must not block the cleanup of other pods.
                    log.warning(
                        "cannot remove the volumes of unknown pod %s, retrying: %s", folder.uid, error
                    )
                    self._schedule_retry()

    def _remove_cgroups(self) -> bool:
        config = self._config
        found = pod_cgroups(config.cgroup_mount, config.cgroup_root)
        orphans = [path for path, uid in found.items() if not self._known(uid)]
        removed = [remove_cgroup(config.cgroup_mount, path) for path in orphans]
        return all(removed)

    async def _remove_container(self, info: ContainerInfo) -> None:
        log.info("removing container %s of an unknown pod", info.name)
        containers = self._runtime
        if info.phase is ContainerPhase.RUNNING:
            await containers.stop(info.id, grace=STOP_GRACE_SECONDS)
        await containers.remove(info.id)
        await self._containers.refresh(info.id)

    def _folders(self) -> list[PodFolder]:
        root = self._config.pods_dir
        return [PodFolder(path) for path in root.iterdir() if path.is_dir()] if root.is_dir() else []
