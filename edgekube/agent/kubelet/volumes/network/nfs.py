"""Mount NFS volumes with the node's mount.nfs(8), like pkg/volume/nfs in Kubernetes."""

import shutil

from edgekube.agent.kubelet.volumes.base import VolumeContext, VolumeError
from edgekube.agent.kubelet.volumes.claim import NetworkVolume
from edgekube.agent.kubelet.volumes.network.base import MountRecord, MountResult, mount, unmount
from edgekube.lib.debian_packages import install_command
from edgekube.lib.filesystem.mounts import is_mounted


class NfsPlugin:
    """The volume plugin for NFS. Each pod gets its own mount."""

    def record(self, context: VolumeContext, volume: NetworkVolume) -> MountRecord:
        """Check that mount.nfs is installed, and return the MountRecord needed to unmount later."""
        del context
        if shutil.which("mount.nfs", path="/sbin:/usr/sbin") is None:
            raise VolumeError(
                f"mount.nfs is not installed on the node. Run there: {install_command('nfs-common')}"
            )
        return MountRecord(kind="nfs", target=str(volume.path), handle=str(volume.path))

    async def set_up(
        self, context: VolumeContext, volume: NetworkVolume, *, record: MountRecord
    ) -> MountResult:
        """Mount the NFS export for one pod."""
        del context, record
        source = volume.spec.nfs
        assert source is not None
        if source.server.startswith("-"):
            raise VolumeError(f'nfs.server "{source.server}" is not a valid hostname or IP address')
        if not is_mounted(volume.path):
            server = f"[{source.server.strip('[]')}]" if ":" in source.server else source.server
            await mount(f"{server}:{source.path}", volume, kind="nfs")
        # With the `bg` option, mount(8) can succeed without mounting. The pod would then write to the node's
        # SD card.
        if not is_mounted(volume.path):
            raise VolumeError(f"NFS server {source.server} is not responding")
        return MountResult()

    async def tear_down(self, record: MountRecord, *, last: bool) -> None:
        """Unmount the export, even if the NFS server is unreachable."""
        del last
        await unmount(record.target, "--lazy")
