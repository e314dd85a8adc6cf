"""What is left of memory, disks and processes, and what each pod takes of them."""

import asyncio
from collections.abc import Iterable, Mapping
from pathlib import Path

from edgekube.api.types import core_v1
from edgekube.board.base import BoardStats
from edgekube.lib.filesystem.disk_usage import DiskUsage, disk_usage
from edgekube.node.common import container_labels
from edgekube.node.common.pod_folder import PodFolder
from edgekube.node.containers.cache import ContainerCache
from edgekube.node.eviction.plan import Observation
from edgekube.node.eviction.rank import ContainerUse, PodUse
from edgekube.node.log.files import generations, size_of
from edgekube.runtime.base import ContainerInfo, ContainerManager, ContainerStats


def image_disk(usage: BoardStats) -> Observation:
    """Return the available and total bytes of the disk that holds the images."""
    if usage.image_disk_capacity:
        return Observation(usage.image_disk_available, usage.image_disk_capacity)
    return Observation(usage.disk_available, usage.disk_capacity)


def observations(usage: BoardStats, *, memory: int) -> dict[str, Observation]:
    """Return what there is of each signal; `memory` is the machine's, in bytes. What is not known is left out."""
    image_inodes = Observation(usage.inodes_free, usage.inodes)
    if usage.image_disk_capacity:
        image_inodes = Observation(usage.image_inodes_free, usage.image_inodes)
    found = {
        "memory.available": Observation(usage.memory_available, memory),
        "nodefs.available": Observation(usage.disk_available, usage.disk_capacity),
        "nodefs.inodesFree": Observation(usage.inodes_free, usage.inodes),
        "imagefs.available": image_disk(usage),
        "imagefs.inodesFree": image_inodes,
    }
    if usage.processes_limit:
        left = usage.processes_limit - usage.processes
        found["pid.available"] = Observation(left, usage.processes_limit)
    return found


class UsageMeter:
    """Measures pods. Memory and processes cost one call of the runtime; disks are walked, so only when asked for."""

    def __init__(self, *, runtime: ContainerManager, containers: ContainerCache, pods_dir: Path) -> None:
        self._runtime = runtime
        self._containers = containers
        self._pods_dir = pods_dir

    async def measure(
        self, pods: Iterable[core_v1.Pod], *, disk: bool, layers_too: bool = True
    ) -> list[PodUse]:
        """Return what each pod uses, `layers_too` what it wrote besides its volumes; raises ContainerRuntimeError."""
        used = {item.id: item for item in await self._runtime.stats()}
        layers = await self._runtime.writable_layer_sizes() if disk and layers_too else {}
        found = []
        for pod in pods:
            infos = self._containers.of_pod(pod.metadata.uid)
            folder = PodFolder.of(self._pods_dir, pod)
            volumes = await asyncio.to_thread(volumes_of, pod, folder) if disk else {}
            containers = await asyncio.to_thread(_containers, infos, used, layers)
            sizes = {name: space.size for name, space in volumes.items()}
            found.append(PodUse(pod, containers, sizes, sum(space.inodes for space in volumes.values())))
        return found


def volumes_of(pod: core_v1.Pod, folder: PodFolder) -> dict[str, DiskUsage]:
    """
    Return the local volumes' use; one in memory is not on a disk.

    Under "" is that of the files each container gets, /etc/hosts and the termination message among them:
    it may write to them as much as it likes.
    """
    local = [v.name for v in pod.spec.volumes if v.empty_dir is not None and v.empty_dir.medium != "Memory"]
    own = [disk_usage(place) for place in (folder.etc(""), folder.termination("", 0).parent)]
    given = DiskUsage(sum(space.size for space in own), sum(space.inodes for space in own))
    return {"": given, **{name: disk_usage(folder.volume(name)) for name in local}}


def _containers(
    infos: Iterable[ContainerInfo], used: Mapping[str, ContainerStats], layers: Mapping[str, int]
) -> dict[str, ContainerUse]:
    found: dict[str, ContainerUse] = {}
    for info in infos:
        name = info.labels.get(container_labels.CONTAINER_NAME, "")
        before = found.get(name, ContainerUse())
        usage = used.get(info.id)
        logs = generations(Path(info.labels.get(container_labels.LOG_PATH, ""))) if layers else []
        found[name] = ContainerUse(
            memory=before.memory + (usage.working_set_bytes if usage else 0),
            disk=before.disk + layers.get(info.id, 0) + sum(size_of(path) for path in logs),
            inodes=before.inodes + len(logs),
            pids=before.pids + (usage.pids if usage else 0),
        )
    return found
