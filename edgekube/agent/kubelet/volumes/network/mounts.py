"""Mount the network volumes of this node's pods, and keep a record of each mount on disk.

Volumes are mounted at the same paths as in the kubelet, outside the directories that are deleted with a pod.
This module removes only empty directories, so a failed unmount can never delete data on a file server.
"""

import asyncio
import contextlib
import math
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from weakref import WeakValueDictionary

import msgspec

from edgekube.agent.kubelet.volumes.base import MountedVolume, VolumeContext, VolumeError, on_disk
from edgekube.agent.kubelet.volumes.claim import NetworkVolume
from edgekube.agent.kubelet.volumes.network.base import MountRecord, VolumePlugin
from edgekube.agent.kubelet.volumes.network.cloud_disk import CloudDiskPlugin
from edgekube.agent.kubelet.volumes.network.csi import CsiPlugin
from edgekube.agent.kubelet.volumes.network.expansion import VolumeExpander
from edgekube.agent.kubelet.volumes.network.iscsi import IscsiPlugin
from edgekube.agent.kubelet.volumes.network.nfs import NfsPlugin
from edgekube.agent.kubelet.volumes.ownership import apply_fs_group
from edgekube.api.helpers.csi import CLOUD_DRIVER, RegisteredDriver, attachable, unique_volume_name
from edgekube.api.types import core_v1
from edgekube.config.kubelet import KubeletConfig
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.filesystem.checked import StateFile, remove_mirrored
from edgekube.lib.filesystem.mounts import is_mounted
from edgekube.protocol.wire import ClaimExpansion

REPUBLISH_SECONDS = 60.0


def record_file(path: Path) -> StateFile[MountRecord]:
    """Return the file of one mount record. It has a copy, because a deleted pod's mount cannot be derived."""
    return StateFile(path, MountRecord, is_mirrored=True)


def read_records(folder: Path) -> dict[Path, MountRecord]:
    """Return the mount records in a directory, keyed by file path. Lost records are skipped."""
    paths = sorted({folder / each.name for each in folder.rglob("*.json")})
    return {path: record for path in paths if (record := record_file(path).load()) is not None}


class NetworkMounts:
    """Mounts and unmounts network volumes. It calls `changed` when a mount is added or removed."""

    def __init__(
        self,
        config: KubeletConfig,
        drivers: Mapping[str, RegisteredDriver],
        *,
        boot_id: str,
        changed: Callable[[], None],
        report_expansion: Callable[[core_v1.Pod, ClaimExpansion], None],
    ) -> None:
        self._root = config.mounts_dir
        self._folder = config.mount_records_dir
        self._boot_id = boot_id
        self._changed = changed
        self._csi = CsiPlugin(self._root, drivers)
        self._expander = VolumeExpander(self._csi, report_expansion)
        self._plugins: Mapping[str, VolumePlugin] = {
            "nfs": NfsPlugin(),
            "iscsi": IscsiPlugin(),
            "csi": self._csi,
        }
        self._records = read_records(self._folder)
        self._locks: WeakValueDictionary[tuple[str, str], asyncio.Lock] = WeakValueDictionary()

    def in_use(self) -> tuple[str, ...]:
        """Return the volumes that must not be detached from this node."""
        return tuple(sorted({record.in_use for record in self._records.values() if record.in_use}))

    def is_unmounted(self, volume: NetworkVolume) -> bool:
        """Return whether another program has unmounted a volume. `set_up` mounts it again."""
        return any(each.is_unmounted() for each in self._records.values() if each.target == str(volume.path))

    async def set_up(self, context: VolumeContext, volume: NetworkVolume) -> MountedVolume:
        """Mount a volume for a pod, unless it is already mounted, and expand it if it has grown.

        Raises:
            VolumeError: The volume cannot be mounted.
        """
        file = self._folder / f"{context.pod.metadata.uid}_{volume.kind}_{volume.name[-200:]}.json"
        mounted = await self._mount(context, volume, file=file)
        record = self._records[file]
        if self._plugin(record.kind, record.server) is not self._csi:
            return mounted
        async with self._lock(record):
            retry_at = await self._expander.expand(context, volume, record=record)
        return MountedVolume(mounted.path, min(mounted.refresh_at, retry_at))

    async def _mount(self, context: VolumeContext, volume: NetworkVolume, *, file: Path) -> MountedVolume:
        existing = self._records.get(file)
        if existing is not None and existing.boot_id == self._boot_id and not existing.is_unmounted():
            return MountedVolume(volume.path)
        plugin = self._plugin(volume.kind, volume.spec.csi.driver if volume.spec.csi else "")
        try:
            record = msgspec.structs.replace(
                plugin.record(context, volume), is_mount_point=bool(existing and existing.is_mount_point)
            )
            if not volume.inline and (source := attachable(volume.spec)):
                record = msgspec.structs.replace(
                    record, in_use=unique_volume_name(source.driver, source.volume_handle)
                )
            async with self._lock(record):
                await self._save_record(file, record)
                volume.path.parent.mkdir(parents=True, exist_ok=True)
                result = await plugin.set_up(context, volume, record=record)
            if record.is_unmounted():
                raise VolumeError("the volume's driver did not mount it again. Delete the pod")
            if (
                result.needs_fs_group
                and context.fs_group is not None
                and not (volume.read_only or context.resumed)
            ):
                work = partial(apply_fs_group, volume.path, context.fs_group, policy=context.fs_group_policy)
                await on_disk(context.disks, volume.path, work, timeout_seconds=None)
            completed = msgspec.structs.replace(
                record,
                boot_id="" if result.needs_republish else self._boot_id,
                is_mount_point=is_mounted(volume.path),
            )
            if completed != record:
                await self._save_record(file, completed)
        except (EdgekubeError, OSError, ValueError) as error:
            raise VolumeError(str(error)) from error
        return MountedVolume(
            volume.path, context.now + REPUBLISH_SECONDS if result.needs_republish else math.inf
        )

    async def tear_down(self, pod_uid: str) -> None:
        """Unmount all network volumes of a pod.

        Raises:
            VolumeError: A volume cannot be unmounted.
        """
        for file, record in tuple(self._records.items()):
            if file.name.startswith(f"{pod_uid}_"):
                try:
                    async with self._lock(record):
                        await self._tear_down(file, record)
                except (EdgekubeError, OSError) as error:
                    raise VolumeError(
                        f"UnmountVolume.TearDown failed for {record.target}: {error}"
                    ) from error

    async def _tear_down(self, file: Path, record: MountRecord) -> None:
        others = {(r.server, r.handle) for name, r in self._records.items() if name != file}
        last = (record.server, record.handle) not in others
        await self._plugin(record.kind, record.server).tear_down(record, last=last)
        for mount_point in filter(None, (record.target, record.staging if last else "")):
            _remove_mount_point(Path(mount_point), self._root)
        await asyncio.to_thread(remove_mirrored, file)
        self._records.pop(file, None)
        self._expander.forget(record)
        self._changed()

    async def _save_record(self, file: Path, record: MountRecord) -> None:
        is_new = file not in self._records
        await asyncio.to_thread(record_file(file).save, record)
        self._records[file] = record
        if is_new:
            self._changed()

    def _plugin(self, kind: str, driver: str) -> VolumePlugin:
        return CloudDiskPlugin() if (kind, driver) == ("csi", CLOUD_DRIVER) else self._plugins[kind]

    def _lock(self, record: MountRecord) -> asyncio.Lock:
        return self._locks.setdefault((record.server, record.handle), asyncio.Lock())


def _remove_mount_point(mount_point: Path, root: Path) -> None:
    """Remove a mount point and its empty parent directories.

    Raises:
        VolumeError: A file system is still mounted there.
    """
    if is_mounted(mount_point):
        raise VolumeError(f"cannot remove the mount point: {mount_point} is still mounted")
    with contextlib.suppress(OSError):
        mount_point.unlink()
    for folder in (mount_point, *mount_point.parents):
        if root in folder.parent.parents:
            with contextlib.suppress(OSError):
                folder.rmdir()
