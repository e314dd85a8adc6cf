"""Keep containers away from the directory below a disk that /etc/fstab lists, but that is not mounted.

That directory is on the SD card, and the disk would later hide whatever was written there. A container
therefore either waits, or gets an empty read-only directory in place of the disk. In the second case,
`kubelet.missing_disks` reports the disk, and restarts the container when it is mounted.
"""

import asyncio
import os
from collections import defaultdict
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from pathlib import Path, PurePosixPath
from typing import NamedTuple

from edgekube.agent.kubelet.volumes import host_path
from edgekube.agent.kubelet.volumes.atomic import make_mount_point
from edgekube.agent.kubelet.volumes.base import VolumeError, on_disk, unmounted_message
from edgekube.api.types import core_v1
from edgekube.host.runtime.spec import Mount
from edgekube.lib.aio import DaemonThreads
from edgekube.lib.filesystem.beneath import open_beneath
from edgekube.lib.filesystem.files import closing_descriptor
from edgekube.lib.filesystem.mounts import (
    idle_automount,
    missing_mount,
    missing_mounts_below,
    trigger_automount,
)

AUTOMOUNT_RETRY_SECONDS = 30.0
"""The delay after a failed automount. systemd disables an automount that fails five times in ten seconds."""
DIRECTORY_TYPES = frozenset({"", "Directory", "DirectoryOrCreate"})


class ContainerMounts(NamedTuple):
    """Mounts of a container, and the mount points on the node of the disks that they lack."""

    mounts: tuple[Mount, ...]
    missing_disks: tuple[Path, ...] = ()


class HostDisks:
    """Finds the missing disks of hostPath volumes. Only `threads` access a disk, because that may hang."""

    def __init__(self, threads: DaemonThreads) -> None:
        self._threads = threads
        self._automounting = defaultdict[Path, asyncio.Lock](asyncio.Lock)
        self._retry_at: dict[Path, float] = {}

    async def missing(self, path: Path, sub_path: str = "") -> Path | None:
        """Return the mount point of a path's disk if it is not mounted. Raise VolumeError if it hangs."""
        if (point := idle_automount(path / sub_path)) and not await self._automount(point):
            return point
        return await on_disk(self._threads, path, partial(missing_mount, path, sub_path))

    async def check(
        self, source: core_v1.HostPathVolumeSource, sub_path: str, *, is_optional: bool
    ) -> Path | None:
        """Like `missing`, but raise VolumeError if the container must wait for the disk.

        Args:
            is_optional: Whether the container may start with an empty directory in place of the disk.
        """
        point = await self.missing(Path(source.path), sub_path)
        if point and not (is_optional and source.type in DIRECTORY_TYPES):
            raise VolumeError(unmounted_message(point), problem_reason="HostPathMissing")
        return point

    async def protect(
        self, source: core_v1.HostPathVolumeSource, mount: Mount, *, is_optional: bool, empty: Path
    ) -> ContainerMounts:
        """Return the mounts that replace `mount`, with the directory `empty` in place of missing disks.

        Raises:
            VolumeError: The container must wait. See `check`.
        """
        if point := await self.check(source, mount.sub_path, is_optional=is_optional):
            return ContainerMounts((_stand_in(empty, mount.target),), (point,))
        # The disk may have been missing when the pod's volumes were set up.
        path = await host_path.prepare(self._threads, source)
        # A stand-in inside a shared mount would propagate to the node. A reader with propagation needs none.
        if mount.propagation == "rshared" or (mount.propagation == "rslave" and mount.read_only):
            return ContainerMounts((mount,))
        below = await on_disk(self._threads, path, partial(missing_mounts_below, path, mount.sub_path))
        writable = () if mount.read_only else below.values()
        stand_ins = (_stand_in(empty, str(mount.target / relative)) for relative in writable)
        return ContainerMounts((mount, *stand_ins), tuple(below))

    async def make_mount_points(self, mounts: Collection[Mount], *, empty: Path) -> None:
        """Create the mount points inside the stand-in `empty`. runc cannot, because it is read-only."""
        nested = [
            (inner, PurePosixPath(inner.target).relative_to(outer.target))
            for outer in mounts
            if outer.source == str(empty)
            for inner in mounts
            if PurePosixPath(outer.target) in PurePosixPath(inner.target).parents
        ]
        for inner, relative in nested:
            source = Path(inner.source)
            if inner.image or await on_disk(self._threads, source, source.is_dir):
                make_mount_point(empty, relative)
            else:
                make_mount_point(empty, relative.parent)
                with (
                    closing_descriptor(open_beneath(empty, str(relative.parent))) as parent,
                    suppress(FileExistsError),
                ):
                    os.mknod(relative.name, dir_fd=parent)

    async def _automount(self, point: Path) -> bool:
        """Trigger an automount unless it has just failed, and return whether its disk is mounted."""
        now = asyncio.get_running_loop().time
        async with self._automounting[point]:
            if self._retry_at.get(point, 0.0) <= now():
                with suppress(OSError, VolumeError):
                    await on_disk(self._threads, point, partial(trigger_automount, point))
                if idle_automount(point):
                    self._retry_at[point] = now() + AUTOMOUNT_RETRY_SECONDS
            return not idle_automount(point)


def _stand_in(empty: Path, target: str) -> Mount:
    empty.mkdir(parents=True, exist_ok=True)
    empty.chmod(0o755)
    return Mount(source=str(empty), target=target, read_only=True)
