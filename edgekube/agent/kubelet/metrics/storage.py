"""Measures the disk usage of pods, in the format of the kubelet's summary API."""

import asyncio
import math
import os
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

from edgekube.agent.kubelet.eviction.rank import PodUsage
from edgekube.agent.kubelet.eviction.signals import UsageMeter
from edgekube.agent.kubelet.volumes.claim import key_of_claim
from edgekube.agent.kubelet.volumes.manager import VolumeManager
from edgekube.api.types import core_v1
from edgekube.lib.aio import DaemonThreads
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.json_types import JsonObject
from edgekube.lib.tasks import gather

CLAIM_TIMEOUT_SECONDS = 2.0
"""The time after which a volume is omitted, for example because its NFS server does not respond."""
MAX_HUNG_CLAIMS = 16
LOCAL_USAGE_SECONDS = 60.0
"""The time for which the usage of ephemeral storage is cached, because measuring it reads every inode."""


class StorageMeter:
    """Measures the file systems of PersistentVolumeClaims, and the ephemeral storage of pods."""

    def __init__(self, volumes: VolumeManager, usage: UsageMeter) -> None:
        self._volumes = volumes
        self._usage = usage
        self._disks = DaemonThreads(limit=MAX_HUNG_CLAIMS)
        self._local: Mapping[str, PodUsage] = {}
        self._local_measured_at = -math.inf
        self._measuring = asyncio.Lock()

    async def claims(self, pod: core_v1.Pod) -> list[JsonObject]:
        """Return the VolumeStats of a pod's claims. Block volumes and unreachable volumes are omitted.

        As in the kubelet, the values describe the whole file system that holds the volume.
        """
        claimed = (v for v in pod.spec.volumes if v.persistent_volume_claim is not None or v.ephemeral)
        found = await gather(*(self._claim(pod, volume) for volume in claimed))
        return [stats for stats in found if stats]

    async def _claim(self, pod: core_v1.Pod, volume: core_v1.Volume) -> JsonObject | None:
        with suppress(EdgekubeError, OSError):
            path = self._volumes.data_path(pod, volume)
            read = partial(_file_system_usage, path)
            usage = await self._disks.run(str(path), read, timeout_seconds=CLAIM_TIMEOUT_SECONDS)
            key = key_of_claim(pod, volume)
            return {"name": volume.name, "pvcRef": {"name": key.name, "namespace": key.namespace}, **usage}
        return None

    async def ephemeral(self, pods: Sequence[core_v1.Pod]) -> Mapping[str, PodUsage]:
        """Return the usage of writable layers, logs and emptyDir volumes, by pod UID.

        Raises:
            ContainerRuntimeError: A runtime request failed.
        """
        async with self._measuring:
            loop = asyncio.get_running_loop()
            if loop.time() - self._local_measured_at >= LOCAL_USAGE_SECONDS:
                measured = await self._usage.measure(pods, disk=True)
                self._local = {usage.pod.metadata.uid: usage for usage in measured}
                self._local_measured_at = loop.time()
            return self._local


def _file_system_usage(folder: Path) -> JsonObject:
    # The trailing slash makes the call fail for a block device, whose path would describe /dev.
    found = os.statvfs(f"{folder}/")
    return {
        "capacityBytes": found.f_blocks * found.f_frsize,
        "availableBytes": found.f_bavail * found.f_frsize,
        "usedBytes": (found.f_blocks - found.f_bfree) * found.f_frsize,
        "inodes": found.f_files,
        "inodesFree": found.f_ffree,
        "inodesUsed": found.f_files - found.f_ffree,
    }
