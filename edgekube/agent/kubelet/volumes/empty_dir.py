"""Set up emptyDir volumes, as a directory or as a tmpfs."""

import os
from collections.abc import Mapping
from pathlib import Path

import msgspec

from edgekube.agent.kubelet.common.pod_spec import all_containers
from edgekube.agent.kubelet.volumes.base import MountedVolume, VolumeContext, VolumeError
from edgekube.api import quantity
from edgekube.api.helpers.pod_resources import of_pod
from edgekube.api.types import core_v1
from edgekube.lib.filesystem.mounts import mount_tmpfs


async def make(context: VolumeContext, volume: core_v1.Volume, folder: Path) -> MountedVolume:
    """Create an emptyDir volume in `folder`. An existing volume keeps its contents.

    Raises:
        VolumeError: The medium is not supported, or the directory cannot be created.
    """
    source = volume.empty_dir
    assert source is not None
    if source.medium not in ("", "Memory"):
        raise VolumeError(f'storage medium "{source.medium}" is not supported')
    memory = source.medium == "Memory"
    size = memory_size(context.pod, source, context.placement.allocatable) if memory else 0
    try:
        # A tmpfs gets the sticky bit, like /tmp, so that users cannot delete each other's files.
        mode = source.mode or (0o1777 if memory else 0o777)
        _make(folder, context, mode, size=size, memory=memory)
    except OSError as error:
        raise VolumeError(str(error)) from error
    return MountedVolume(folder)


def memory_size(
    pod: core_v1.Pod, source: core_v1.EmptyDirVolumeSource, allocatable: Mapping[str, str]
) -> int:
    """Return the size limit of a memory-backed emptyDir volume in bytes.

    Args:
        allocatable: The node's allocatable resources, as quantity strings.

    Returns:
        The smallest of the volume's sizeLimit, the pod's memory limit and the node's allocatable memory. Zero
        if none is set.
    """
    sizes = [quantity.value(text) for text in (source.size_limit, allocatable.get("memory", "")) if text]
    limits = [
        (c.resources or core_v1.ResourceRequirements()).limits.get("memory") for c in all_containers(pod)
    ]
    if all(limits):
        sizes.append(int(of_pod(msgspec.to_builtins(pod.spec), "limits")["memory"]))
    return min((amount for amount in sizes if amount > 0), default=0)


def _make(folder: Path, context: VolumeContext, mode: int, *, size: int, memory: bool) -> None:
    is_new = not folder.exists()
    folder.mkdir(parents=True, exist_ok=True)
    if memory and context.tmpfs and not folder.is_mount():
        mount_tmpfs(folder, size=size)
        is_new = True
    if not is_new:
        return
    folder.chmod(mode)
    if context.fs_group is not None:
        os.chown(folder, -1, context.fs_group)
        folder.chmod(mode | 0o2070)
