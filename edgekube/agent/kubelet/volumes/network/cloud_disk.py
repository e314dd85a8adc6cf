"""Mount disks that the cloud provider has attached to this machine.

These volumes use the CSI driver name cloud.edgekube.io, but need no driver process on the node.
"""

from pathlib import Path

from edgekube.agent.kubelet.volumes.base import VolumeContext, VolumeError
from edgekube.agent.kubelet.volumes.claim import NetworkVolume
from edgekube.agent.kubelet.volumes.network.base import MountRecord, MountResult, mount_disk, unmount
from edgekube.agent.kubelet.volumes.network.csi import publish_context
from edgekube.api.helpers.csi import CLOUD_DRIVER, DEVICE_PATHS


class CloudDiskPlugin:
    """The volume plugin for cloud disks. Each pod gets its own mount."""

    def record(self, context: VolumeContext, volume: NetworkVolume) -> MountRecord:
        """Return the MountRecord needed to unmount the cloud disk later.

        Raises:
            VolumeError: The volume is defined inline in the pod, or the disk's device has not appeared yet.
        """
        assert volume.spec.csi is not None
        if volume.inline:
            raise VolumeError(f'volume mode "Ephemeral" not supported by driver {CLOUD_DRIVER}')
        _device(context, volume)
        return MountRecord(
            kind="csi", target=str(volume.path), server=CLOUD_DRIVER, handle=volume.spec.csi.volume_handle
        )

    async def set_up(
        self, context: VolumeContext, volume: NetworkVolume, *, record: MountRecord
    ) -> MountResult:
        """Mount the cloud disk, and format it first if it is blank."""
        del record
        assert volume.spec.csi is not None
        return await mount_disk(_device(context, volume), volume, kind=volume.spec.csi.fs_type or "ext4")

    async def tear_down(self, record: MountRecord, *, last: bool) -> None:
        """Unmount the disk."""
        del last
        await unmount(record.target)


def _device(context: VolumeContext, volume: NetworkVolume) -> str:
    paths = publish_context(context, volume).get(DEVICE_PATHS, "").split()
    for path in map(Path, paths):
        if path.is_block_device():
            return str(path.resolve())
    raise VolumeError(f"waiting for the disk to appear as {' or '.join(paths)}")
