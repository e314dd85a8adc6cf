"""Map each volume type to its setup function. The keys are the field names of `Volume`."""

from collections.abc import Awaitable, Callable
from pathlib import Path

from edgekube.agent.kubelet.volumes import claim, downward, empty_dir, host_path, image, projected
from edgekube.agent.kubelet.volumes.atomic import write_files
from edgekube.agent.kubelet.volumes.base import MountedVolume, ProjectedFiles, VolumeContext, VolumeError
from edgekube.api.types import core_v1
from edgekube.lib.filesystem.mounts import mount_tmpfs

Make = Callable[[VolumeContext, core_v1.Volume, Path], Awaitable[MountedVolume]]
Fill = Callable[[VolumeContext, core_v1.Volume], Awaitable[ProjectedFiles]]


def is_in_memory(volume: core_v1.Volume) -> bool:
    """Return whether a volume is a tmpfs. Secrets and tokens must never reach flash storage."""
    if volume.empty_dir is not None:
        return volume.empty_dir.medium == "Memory"
    return volume.secret is not None or volume.projected is not None


def _file_volume(fill: Fill) -> Make:
    """Return the setup function for a volume type whose files the agent writes."""

    async def make(context: VolumeContext, volume: core_v1.Volume, folder: Path) -> MountedVolume:
        filled = await fill(context, volume)
        try:
            if is_in_memory(volume) and context.tmpfs:
                mount_tmpfs(folder)
            write_files(folder, filled.files, group=context.fs_group)
        except OSError as error:
            raise VolumeError(str(error)) from error
        return MountedVolume(folder, filled.refresh_at)

    return make


KINDS: dict[str, Make] = {
    "config_map": _file_volume(projected.fill_config_map),
    "secret": _file_volume(projected.fill_secret),
    "downward_api": _file_volume(downward.fill),
    "projected": _file_volume(projected.fill),
    "empty_dir": empty_dir.make,
    "host_path": host_path.make,
    "image": image.make,
    "persistent_volume_claim": claim.make,
    "ephemeral": claim.make,
}
READ_ONLY = frozenset(("config_map", "secret", "downward_api", "projected", "image"))


def kind_of(volume: core_v1.Volume) -> str:
    """Return a volume's type, which is the name of the source field that is set.

    Raises:
        VolumeError: The node does not support this volume type.
    """
    for name in (*KINDS, *claim.NETWORK_KINDS):
        if getattr(volume, name) is not None:
            return name
    others = [
        name for name in volume.__struct_fields__ if name != "name" and getattr(volume, name) is not None
    ]
    raise VolumeError(f'volume "{volume.name}": no volume plugin matched {", ".join(others) or "it"}')
