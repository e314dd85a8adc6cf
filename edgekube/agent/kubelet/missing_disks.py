"""Reports the disks that containers have started without, and notifies the pods when they are mounted.

A label of each container lists these disks, so an agent restart loses nothing. See `volumes.host_disks`.
"""

import asyncio
import json
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from edgekube.agent.kubelet.common.container_labels import CONTAINER_NAME, MISSING_DISKS, attempt_of
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.pod.worker import PodWorker
from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.agent.kubelet.volumes.host_disks import HostDisks
from edgekube.lib.problems import Problem, Problems

POLL_SECONDS = 15.0


@dataclass(frozen=True, slots=True, kw_only=True)
class MissingDisks:
    """Polls the disks that containers lack. It does no I/O while there are none."""

    disks: HostDisks
    workers: Mapping[str, PodWorker]
    containers: ContainerCache
    problems: Problems

    async def run(self) -> None:
        """Check the disks until canceled."""
        while True:
            await self._reconcile()
            await asyncio.sleep(POLL_SECONDS)

    async def _reconcile(self) -> None:
        pods = [(worker, self._lacking(uid)) for uid, worker in self.workers.items() if worker.active]
        points = {point for _, lacking in pods for _, point in lacking}
        missing = [point for point in sorted(points) if await self._is_missing(point)]
        self.problems.update("missing-disks", map(_problem, missing))
        for worker, lacking in pods:
            worker.set_outdated_mounts(frozenset(key for key, point in lacking if point not in missing))

    def _lacking(self, uid: str) -> list[tuple[str, str]]:
        """Return pairs of a container's ID and a mount point, for the newest run of each container of a pod.

        A run that has exited counts too, because the missing disk may be the cause of a crash loop.
        """
        runs = sorted(self.containers.of_pod(uid), key=lambda info: attempt_of(info.labels))
        newest = {info.labels.get(CONTAINER_NAME): info for info in runs}
        return [
            (info.id, point)
            for info in newest.values()
            for point in json.loads(info.labels.get(MISSING_DISKS, "[]"))
        ]

    async def _is_missing(self, point: str) -> bool:
        try:
            return await self.disks.missing(Path(point)) is not None
        except (OSError, VolumeError):
            return True  # The container could not start again with this disk.


def _problem(point: str) -> Problem:
    message = f"No disk is mounted at {point}, so pods have started without its files."
    return Problem(reason="DiskNotMounted", message=message, values={"path": point})
