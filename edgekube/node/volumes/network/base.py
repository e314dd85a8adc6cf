"""What the kinds of network volumes share."""

import asyncio
import contextlib
import os
import signal
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path
from typing import Protocol

import msgspec

from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.filesystem.mounts import is_mounted
from edgekube.node.env.environment import secret_data
from edgekube.node.volumes.base import VolumeContext, VolumeError
from edgekube.node.volumes.claim import NetworkVolume

COMMAND_SECONDS = 60.0
FORMAT_SECONDS = 1800.0
BLANK_BYTES = 1 << 20
PACKAGES = {"iscsiadm": "open-iscsi", "mkfs.ext4": "e2fsprogs", "mkfs.xfs": "xfsprogs"}


class MountRecord(msgspec.Struct, frozen=True, kw_only=True):
    """What undoes a mount when its pod and its PersistentVolume are no longer known; written before it is made."""

    kind: str
    target: str
    server: str = ""
    """CSI driver, or iSCSI portal."""
    handle: str = ""
    """What pods of this node may share there: CSI volume id, or iSCSI target."""
    staging: str = ""
    in_use: str = ""
    """Its name in the Node's status.volumesInUse."""
    boot_id: str = ""
    """The boot in which the mount was completed."""


@dataclass(frozen=True, slots=True)
class MountResult:
    """Whether the files are to be given to the pod's fsGroup, and whether to mount again and again."""

    own: bool = False
    repeat: bool = False


class VolumePlugin(Protocol):
    """A kind of network volume. All methods may be repeated, and raise EdgekubeError, OSError."""

    def record(self, context: VolumeContext, volume: NetworkVolume) -> MountRecord:
        """Return what will be mounted; raises if that cannot begin."""
        ...

    async def set_up(
        self, context: VolumeContext, volume: NetworkVolume, *, record: MountRecord
    ) -> MountResult:
        """Mount for one pod."""
        ...

    async def tear_down(self, record: MountRecord, *, last: bool) -> None:
        """Unmount; `last`: no other pod here has the record's handle."""
        ...


def secret_values(context: VolumeContext, reference: core_v1.SecretReference | None) -> dict[str, str]:
    """Return the content of a Secret that a volume is mounted with; raises VolumeError."""
    if reference is None:
        return {}
    key = Key(reference.namespace or context.namespace, reference.name)
    if (secret := context.secret(key)) is None:
        raise VolumeError(f'secret "{key.name}" not found in namespace "{key.namespace}"')
    return {name: value.decode(errors="replace") for name, value in secret_data(secret).items()}


async def run(*command: str, accept: Collection[int] = (0,), seconds: float = COMMAND_SECONDS) -> str:
    """Run a program of the node and return its output; raises VolumeError."""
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
        async with asyncio.timeout(seconds):
            output = (await process.communicate())[0].decode(errors="replace").strip()
    except TimeoutError as error:
        raise VolumeError(
            f"{command[0]} did not end within {seconds:.0f} s: the server may be unreachable"
        ) from error
    finally:
        if process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
    if process.returncode not in accept:
        raise VolumeError(f"{command[0]} failed: exit status {process.returncode}: {output[-1000:]}")
    return output


def make_mount_point(folder: Path) -> None:
    """Make a folder, without a look at what is mounted there already."""
    if not is_mounted(folder):
        folder.mkdir(parents=True, exist_ok=True)


async def mount(source: str, volume: NetworkVolume, *, kind: str) -> None:
    """Mount at the volume's path, with its options. Its server is not trusted with devices or set-uid programs."""
    make_mount_point(volume.path)
    options = ("nosuid", "nodev", *volume.spec.mount_options, *(("ro",) if volume.read_only else ()))
    await run("mount", "-t", kind, "-o", ",".join(options), "--", source, str(volume.path))


async def mount_disk(device: str, volume: NetworkVolume, *, kind: str) -> MountResult:
    """Mount a block device, after making a file system on a blank one; link to it for volumeMode Block."""
    if volume.spec.volume_mode == "Block":
        volume.path.unlink(missing_ok=True)
        volume.path.symlink_to(device)
        return MountResult()
    if not is_mounted(volume.path):
        if not volume.read_only and await _is_blank(device):
            await run(f"mkfs.{kind}", device, seconds=FORMAT_SECONDS)
        await mount(device, volume, kind=kind)
    return MountResult(own=True)


async def _is_blank(device: str) -> bool:
    """Tell whether a disk has neither file system nor partitions; raises VolumeError for one that cannot be read."""
    # blkid says "nothing found" of a disk that fails, too.
    read = ("dd", f"if={device}", "of=/dev/null", f"bs={BLANK_BYTES}", "count=1", "iflag=direct")
    await run(*read)
    found = await run("blkid", "--probe", device, accept=(0, 2))
    await run(*read)
    return not found


async def unmount(target: str, *flags: str) -> None:
    """Unmount, without a look at the file system: its server may be gone."""
    while is_mounted(Path(target)):
        await run("umount", "--no-canonicalize", "--internal-only", *flags, target)
