"""The plugin interface for network volumes, and the mount helpers that the plugins share."""

import asyncio
import contextlib
import os
import signal
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import msgspec

from edgekube.agent.kubelet.env.environment import secret_data
from edgekube.agent.kubelet.volumes.base import VolumeContext, VolumeError
from edgekube.agent.kubelet.volumes.claim import NetworkVolume
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.filesystem.mounts import is_mounted
from edgekube.lib.tasks import time_limit

COMMAND_TIMEOUT_SECONDS = 60.0
FORMAT_TIMEOUT_SECONDS = 1800.0
BLANK_BYTES = 1 << 20
PACKAGES = {"iscsiadm": "open-iscsi", "mkfs.ext4": "e2fsprogs", "mkfs.xfs": "xfsprogs"}


class MountRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The information needed to undo a mount after its pod and PersistentVolume are deleted.

    The record is written to disk before the volume is mounted.
    """

    kind: str
    target: str
    server: str = ""
    """The name of the CSI driver, or the iSCSI portal."""
    handle: str = ""
    """The CSI volume ID or iSCSI target. Several pods on this node may share it."""
    staging: str = ""
    in_use: str = ""
    """The volume's name in the Node's status.volumesInUse."""
    boot_id: str = ""
    """The ID of the boot during which the mount was completed."""
    is_mount_point: bool = False
    """Whether `target` has been a mount point. A plugin may also provide a symlink or a plain directory."""

    def is_unmounted(self) -> bool:
        """Return whether the volume was mounted and no longer is."""
        return self.is_mount_point and not is_mounted(Path(self.target))


@dataclass(frozen=True, slots=True)
class MountResult:
    """The work that the caller must still do after a plugin has mounted a network volume."""

    needs_fs_group: bool = False
    """Whether to apply the pod's fsGroup to the volume's files."""
    needs_republish: bool = False
    """Whether the mount must be repeated periodically."""


class VolumePlugin(Protocol):
    """The interface for one type of network volume.

    All methods are idempotent, and may raise EdgekubeError or OSError.
    """

    def record(self, context: VolumeContext, volume: NetworkVolume) -> MountRecord:
        """Return the MountRecord to save before mounting, so that the mount can be undone later.

        Raise an error if mounting cannot start yet.
        """
        ...

    async def set_up(
        self, context: VolumeContext, volume: NetworkVolume, *, record: MountRecord
    ) -> MountResult:
        """Mount the volume for one pod.

        Args:
            volume: The volume's spec and the path at which to mount it.
            record: The information needed to undo the mount. The caller has already saved it to disk.
        """
        ...

    async def tear_down(self, record: MountRecord, *, last: bool) -> None:
        """Unmount a volume.

        `last` is true if no other mount on this node uses the same CSI volume or iSCSI target.
        """
        ...


def secret_values(context: VolumeContext, reference: core_v1.SecretReference | None) -> dict[str, str]:
    """Return the values of the Secret needed to mount a volume, or {} if `reference` is None.

    Raises:
        VolumeError: The Secret does not exist.
    """
    if reference is None:
        return {}
    key = Key(reference.namespace or context.namespace, reference.name)
    if (secret := context.cache.find_secret(key)) is None:
        raise VolumeError(
            f'secret "{key.name}" not found in namespace "{key.namespace}"', problem_reason="SecretMissing"
        )
    return {name: value.decode(errors="replace") for name, value in secret_data(secret).items()}


async def run(*command: str, accept: Collection[int] = (0,), seconds: float = COMMAND_TIMEOUT_SECONDS) -> str:
    """Run a program on the node and return its combined stdout and stderr.

    Args:
        accept: The exit codes that count as success.
        seconds: The timeout.

    Raises:
        VolumeError: The program is not installed, timed out or failed.
    """
    try:
        process = await asyncio.create_subprocess_exec(
            *command,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,
        )
    except FileNotFoundError as error:
        hint = f": apt install {PACKAGES[command[0]]}" if command[0] in PACKAGES else ""
        raise VolumeError(f"{command[0]} is not installed on the node{hint}") from error
    try:
        async with time_limit(seconds):
            output = (await process.communicate())[0].decode(errors="replace").strip()
    except TimeoutError as error:
        raise VolumeError(
            f"{command[0]} did not finish within {seconds:.0f} s: the storage server may be unreachable"
        ) from error
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    if process.returncode not in accept:
        raise VolumeError(f"{command[0]} failed: exit status {process.returncode}: {output[-1000:]}")
    return output


def make_mount_point(folder: Path) -> None:
    """Create a mount point, without accessing a file system that is already mounted there."""
    if not is_mounted(folder):
        folder.mkdir(parents=True, exist_ok=True)


async def mount(source: str, volume: NetworkVolume, *, kind: str) -> None:
    """Mount `source` at the volume's path, with the volume's mount options.

    The storage server is not trusted, so device files and setuid programs are disabled.

    Args:
        source: The block device or NFS export.
        kind: The file system type.
    """
    make_mount_point(volume.path)
    options = ("nosuid", "nodev", *volume.spec.mount_options, *(("ro",) if volume.read_only else ()))
    await run("mount", "-t", kind, "-o", ",".join(options), "--", source, str(volume.path))


async def mount_disk(device: str, volume: NetworkVolume, *, kind: str) -> MountResult:
    """Mount a block device, and format it first if it is blank.

    For volumeMode Block, only a symlink to the device is created.

    Args:
        device: The path of the block device.
        kind: The file system type.
    """
    if volume.spec.volume_mode == "Block":
        volume.path.unlink(missing_ok=True)
        volume.path.symlink_to(device)
        return MountResult()
    if not is_mounted(volume.path):
        if not volume.read_only and await _is_blank(device):
            await run(f"mkfs.{kind}", device, seconds=FORMAT_TIMEOUT_SECONDS)
        await mount(device, volume, kind=kind)
    return MountResult(needs_fs_group=True)


async def _is_blank(device: str) -> bool:
    """Return True if a disk has no file system and no partitions.

    Raises:
        VolumeError: The disk cannot be read.
    """
    # blkid also finds nothing on a failing disk, so check that the disk is readable before and after.
    read = ("dd", f"if={device}", "of=/dev/null", f"bs={BLANK_BYTES}", "count=1", "iflag=direct")
    await run(*read)
    signatures = await run("blkid", "--probe", device, accept=(0, 2))
    await run(*read)
    return not signatures


async def unmount(target: str, *flags: str) -> None:
    """Unmount `target` without accessing its file system, whose server may be unreachable."""
    while is_mounted(Path(target)):
        await run("umount", "--no-canonicalize", "--internal-only", *flags, target)
