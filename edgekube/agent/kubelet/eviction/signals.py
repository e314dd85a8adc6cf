"""Measures the node's available memory, disk space and process IDs, and each pod's usage."""

import asyncio
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path

from edgekube.agent.kubelet.common import container_labels
from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.containers.cache import ContainerCache
from edgekube.agent.kubelet.eviction.deleted_files import deleted_files
from edgekube.agent.kubelet.eviction.plan import Observation
from edgekube.agent.kubelet.eviction.rank import ContainerUsage, PodUsage
from edgekube.agent.kubelet.log.files import generations, size_of
from edgekube.api.types import core_v1
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.host.board.base import BoardStats
from edgekube.host.runtime.base import ContainerInfo, ContainerManager, ContainerStats
from edgekube.lib.filesystem.disk_usage import DiskUsage, disk_usage


def image_disk(usage: BoardStats) -> Observation:
    """Return the available and total bytes of the disk that holds the images."""
    if usage.image_disk_capacity:
        return Observation(usage.image_disk_available, usage.image_disk_capacity)
    return Observation(usage.disk_available, usage.disk_capacity)


def observations(usage: BoardStats, *, memory: int) -> dict[str, Observation]:
    """Return an observation for each eviction signal whose value is known.

    Args:
        memory: The node's total memory, in bytes.
    """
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
        available = usage.processes_limit - usage.processes
        found["pid.available"] = Observation(available, usage.processes_limit)
    return found


@dataclass(frozen=True, slots=True, kw_only=True)
class UsageMeter:
    """Measures the resource usage of pods.

    Memory and process counts need one runtime request. Disk usage requires walking directories, so it is
    measured only on request.
    """

    runtime: ContainerManager
    containers: ContainerCache
    pods_dir: Path
    errors: ObjectErrors
    pids_of: Callable[[core_v1.Pod], Iterable[int]]
    """Returns the IDs of all processes of a pod."""

    async def measure(
        self, pods: Iterable[core_v1.Pod], *, disk: bool, layers_too: bool = True
    ) -> list[PodUsage]:
        """Return the resource usage of each pod.

        Args:
            disk: Whether to measure disk usage.
            layers_too: Whether disk usage includes writable layers and logs in addition to volumes.

        Raises:
            ContainerRuntimeError: A runtime request failed.
        """
        used = {item.id: item for item in await self.runtime.stats()}
        layers = await self.runtime.writable_layer_sizes() if disk and layers_too else {}
        found = []
        for pod in pods:
            infos = self.containers.of_pod(pod.metadata.uid)
            folder = PodFolder.of(self.pods_dir, pod)
            # A pod whose usage is only partly known can still be evicted.
            volumes: dict[str, DiskUsage] = {}
            containers: dict[str, ContainerUsage] = {}
            with self.errors.isolate(pod, component="eviction"):
                containers = await asyncio.to_thread(_containers, infos, used, layers)
                volumes = await asyncio.to_thread(self._volumes, pod, folder) if disk else {}
            sizes = {name: space.size for name, space in volumes.items()}
            found.append(PodUsage(pod, containers, sizes, sum(space.inodes for space in volumes.values())))
        return found

    def _volumes(self, pod: core_v1.Pod, folder: PodFolder) -> dict[str, DiskUsage]:
        """Return the result of `volumes_of`, plus the files that the pod has deleted but keeps open."""
        found = volumes_of(pod, folder)
        processes = (Path(f"/proc/{pid}") for pid in self.pids_of(pod))
        for name, usage in deleted_files(processes, folder, volumes=found).items():
            found[name] = DiskUsage(found[name].size + usage.size, found[name].inodes + usage.inodes)
        return found


def volumes_of(pod: core_v1.Pod, folder: PodFolder) -> dict[str, DiskUsage]:
    """Return the disk usage of a pod's disk-backed emptyDir volumes, by volume name.

    The key "" holds the usage of the files that every container gets, such as /etc/hosts and the termination
    message. They are counted because a container can write any amount of data to them.
    """
    local = [v.name for v in pod.spec.volumes if v.empty_dir is not None and v.empty_dir.medium != "Memory"]
    file_usages = [disk_usage(path) for path in (folder.etc(""), folder.termination("", 0).parent)]
    shared_files = DiskUsage(
        sum(space.size for space in file_usages), sum(space.inodes for space in file_usages)
    )
    return {"": shared_files, **{name: disk_usage(folder.volume(name)) for name in local}}


def _containers(
    infos: Iterable[ContainerInfo], used: Mapping[str, ContainerStats], layers: Mapping[str, int]
) -> dict[str, ContainerUsage]:
    found: dict[str, ContainerUsage] = {}
    for info in infos:
        name = info.labels.get(container_labels.CONTAINER_NAME, "")
        total = found.get(name, ContainerUsage())
        usage = used.get(info.id)
        logs = generations(Path(info.labels.get(container_labels.LOG_PATH, ""))) if layers else []
        found[name] = ContainerUsage(
            memory=total.memory + (usage.working_set_bytes if usage else 0),
            disk=total.disk + layers.get(info.id, 0) + sum(size_of(path) for path in logs),
            inodes=total.inodes + len(logs),
            pids=total.pids + (usage.pids if usage else 0),
        )
    return found
