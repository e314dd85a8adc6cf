"""Support image volumes, which expose the files of an image read-only (KEP-4639).

The container runtime mounts these volumes, so the agent only has to pull the images.
"""

from pathlib import Path

from edgekube.agent.kubelet.volumes.base import MountedVolume, VolumeContext
from edgekube.api.types import core_v1


async def make(_context: VolumeContext, _volume: core_v1.Volume, folder: Path) -> MountedVolume:
    """Do nothing, because the volume's image is pulled together with the container's image.

    Args:
        folder: The pod's directory for this volume. It is returned as the volume's path, but it is not
            created.
    """
    return MountedVolume(folder)


def images_of(pod: core_v1.Pod, container: core_v1.Container) -> list[core_v1.Container]:
    """Return a placeholder Container for each image volume that `container` mounts.

    The placeholders let the caller pull these images in the same way as container images.
    """
    mounted = {mount.name for mount in container.volume_mounts}
    return [
        core_v1.Container(
            name=container.name, image=volume.image.reference, image_pull_policy=volume.image.pull_policy
        )
        for volume in pod.spec.volumes
        if volume.image is not None and volume.name in mounted and volume.image.reference
    ]
