"""Container garbage collection: removes dead containers that are no longer needed (kubelet's kuberuntime_gc.go)."""

import asyncio
import logging
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

from edgekube.lib.errors import EdgekubeError
from edgekube.node.common import container_labels
from edgekube.node.containers.cache import ContainerCache
from edgekube.node.log.files import remove_logs
from edgekube.runtime.base import ContainerInfo, ContainerManager, ContainerPhase

log = logging.getLogger(__name__)

PERIOD = 60.0
KEEP = 1
"""Dead attempts kept besides the newest attempt: what `kubectl logs --previous` shows."""


def removable_containers(
    containers: Iterable[ContainerInfo], *, keep: int = KEEP, over: Callable[[str], bool] = lambda _uid: False
) -> Sequence[ContainerInfo]:
    """
    Return the dead containers to remove: all but `keep` of each container, and the newest.

    That stays whatever `keep` is, for it says that the container has run; only if its pod is
    `over(uid)` it counts like the others.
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
        older = infos if over(uid) else infos[1:]
        found += [info for info in older if info.phase is ContainerPhase.EXITED][keep:]
    return found


class ContainerGc:
    """Removes dead containers every minute; `over(uid)` tells that a pod has terminated."""

    def __init__(
        self, *, runtime: ContainerManager, containers: ContainerCache, over: Callable[[str], bool]
    ) -> None:
        self._runtime = runtime
        self._containers = containers
        self._over = over

    async def run(self) -> None:
        """Sweep until cancelled; volumes once, for only who was cut short leaves any."""
        await self._containers.synced.wait()
        volumes = True
        while True:
            await asyncio.sleep(PERIOD)
            try:
                if volumes:
                    await self._runtime.remove_unused_volumes()
                    volumes = False
                await self._remove(removable_containers(self._containers.all(), over=self._over))
            except EdgekubeError as error:
                log.warning("cannot remove dead containers, retrying: %s", error)

    async def delete_unused(self) -> None:
        """Remove every dead container that may go: the disk is short; raises ContainerRuntimeError."""
        await self._remove(removable_containers(self._containers.all(), keep=0, over=self._over))
        await self._runtime.remove_unused_volumes()

    async def _remove(self, infos: Iterable[ContainerInfo]) -> None:
        for info in infos:
            log.info("removing dead container %s", info.name)
            await self._runtime.remove(info.id)
            await self._containers.refresh(info.id)
            if not self._over(info.labels.get(container_labels.POD_UID, "")):
                await remove_logs(Path(info.labels.get(container_labels.LOG_PATH, "")))
