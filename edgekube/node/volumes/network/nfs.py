"""NFS volumes, mounted by the node's mount.nfs(8) (pkg/volume/nfs)."""

import shutil

from edgekube.lib.debian_packages import install_command
from edgekube.lib.filesystem.mounts import is_mounted
from edgekube.node.volumes.base import VolumeContext, VolumeError
from edgekube.node.volumes.claim import NetworkVolume
from edgekube.node.volumes.network.base import MountRecord, MountResult, mount, unmount


class NfsPlugin:
    """A mount for each pod."""

    def record(self, context: VolumeContext, volume: NetworkVolume) -> MountRecord:
        """Return what will be mounted."""
        del context
        if shutil.which("mount.nfs", path="/sbin:/usr/sbin") is None:
            raise VolumeError(
                f"mount.nfs is not installed on the node. Run there: {install_command('nfs-common')}"
            )
        return MountRecord(kind="nfs", target=str(volume.path), handle=str(volume.path))

    async def set_up(
        self, context: VolumeContext, volume: NetworkVolume, *, record: MountRecord
    ) -> MountResult:
        """Mount the export."""
        del context, record
        source = volume.spec.nfs
        assert source is not None
        if source.server.startswith("-"):
            raise VolumeError(f'nfs.server "{source.server}" is no name or address')
        if not is_mounted(volume.path):
            server = f"[{source.server.strip('[]')}]" if ":" in source.server else source.server
            await mount(f"{server}:{source.path}", volume, kind="nfs")
        # With the option bg, mount(8) succeeds without: the pod would write to the node's own card.
        if not is_mounted(volume.path):
            raise VolumeError(f"{source.server} does not answer")
        return MountResult()

    async def tear_down(self, record: MountRecord, *, last: bool) -> None:
        """Unmount, also while the server is away."""
        del last
        await unmount(record.target, "--lazy")
