"""Removes dead containers that are no longer needed, like the kubelet's kuberuntime_gc.go."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from edgekube.agent.kubelet.common import container_labels
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.log.files import remove_logs
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.host.runtime.base import ContainerInfo, ContainerManager, ContainerPhase
from edgekube.lib.errors import EdgekubeError, release_frames

log = logging.getLogger(__name__)

PERIOD_SECONDS = 60.0
DEAD_ATTEMPTS_TO_KEEP = 1
"""The number of dead attempts to keep besides the newest one, for `kubectl logs --previous`."""


def removable_containers(
    containers: Iterable[ContainerInfo],
    *,
    keep: int = DEAD_ATTEMPTS_TO_KEEP,
    is_terminated: Callable[[str], bool] = lambda _uid: False,
) -> Sequence[ContainerInfo]:
    """Return the dead containers that garbage collection can remove.

    Each start or restart of a container is called an attempt. While a pod has not terminated, the newest
    attempt of each of its containers is kept, because it proves that the container has run.

    Args:
        keep: How many additional dead attempts to keep for each container.
        is_terminated: Takes a pod UID and returns whether that pod has terminated.
    """
    attempts: dict[tuple[str, str], list[ContainerInfo]] = {}
    for info in containers:
        key = (
            info.labels.get(container_labels.POD_UID, ""),
            info.labels.get(container_labels.CONTAINER_NAME, ""),
        )
        attempts.setdefault(key, []).append(info)
    found: list[ContainerInfo] = []
    for (uid, _), infos in attempts.items():
        infos.sort(key=lambda info: container_labels.attempt_of(info.labels), reverse=True)
        older = infos if is_terminated(uid) else infos[1:]
        found += [info for info in older if info.phase is ContainerPhase.EXITED][keep:]
    return found


@dataclass(frozen=True, slots=True, kw_only=True)
class ContainerGc:
    """Removes dead containers once a minute.

    `is_terminated` takes a pod UID and returns whether that pod has terminated.
    """

    runtime: ContainerManager
    containers: ContainerCache
    is_terminated: Callable[[str], bool]
    errors: ObjectErrors

    async def run(self) -> None:
        """Remove dead containers periodically until the task is canceled.

        Unused runtime volumes are removed only once, because only an interrupted agent leaves any behind.
        """
        await self.containers.synced.wait()
        volumes = True
        while True:
            await asyncio.sleep(PERIOD_SECONDS)
            try:
                if volumes:
                    await self.runtime.remove_unused_volumes()
                    volumes = False
                await self._remove(
                    removable_containers(self.containers.all(), is_terminated=self.is_terminated)
                )
            except EdgekubeError as error:
                log.warning("cannot remove dead containers, retrying: %s", error)
                release_frames(error)

    async def delete_unused(self) -> None:
        """Free disk space by removing all removable dead containers and unused runtime volumes.

        Raises:
            ContainerRuntimeError: A runtime request failed.
        """
        await self._remove(
            removable_containers(self.containers.all(), keep=0, is_terminated=self.is_terminated)
        )
        await self.runtime.remove_unused_volumes()

    async def _remove(self, infos: Iterable[ContainerInfo]) -> None:
        """Remove as many of the containers as possible, and then raise the last error of the runtime."""
        failure = None
        for info in infos:
            with self.errors.isolate(container_labels.pod_of(info.labels), component="container-gc"):
                try:
                    await self._remove_container(info)
                except EdgekubeError as error:
                    failure = error
        if failure is not None:
            raise failure

    async def _remove_container(self, info: ContainerInfo) -> None:
        log.info("removing dead container %s", info.name)
        await self.runtime.remove(info.id)
        await self.containers.refresh(info.id)
        if not self.is_terminated(info.labels.get(container_labels.POD_UID, "")):
            await remove_logs(Path(info.labels.get(container_labels.LOG_PATH, "")))
