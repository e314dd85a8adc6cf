"""Set up hostPath volumes and check that each path has the requested type."""

import stat
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path

from edgekube.agent.kubelet.volumes.base import (
    MountedVolume,
    VolumeContext,
    VolumeError,
    on_disk,
    unmounted_message,
)
from edgekube.api.edge.local_volumes import LocalVolume, primary_of
from edgekube.api.resource import Key, key_of
from edgekube.api.types import core_v1
from edgekube.lib.aio import DaemonThreads
from edgekube.lib.filesystem.mounts import missing_mount

_CHECKS: dict[str, tuple[Callable[[int], bool], str]] = {
    "Directory": (stat.S_ISDIR, "a directory"),
    "DirectoryOrCreate": (stat.S_ISDIR, "a directory"),
    "File": (stat.S_ISREG, "a file"),
    "FileOrCreate": (stat.S_ISREG, "a file"),
    "Socket": (stat.S_ISSOCK, "a socket file"),
    "CharDevice": (stat.S_ISCHR, "a character device"),
    "BlockDevice": (stat.S_ISBLK, "a block device"),
}
_PLUGGABLE_DEVICES = ("/dev/tty", "/dev/serial/", "/dev/video")


async def make(context: VolumeContext, volume: core_v1.Volume, _folder: Path) -> MountedVolume:
    """Set up a hostPath volume."""
    assert volume.host_path is not None
    return MountedVolume(await prepare(context.disks, volume.host_path))


async def prepare(disks: DaemonThreads, source: core_v1.HostPathVolumeSource) -> Path:
    """Check a hostPath volume's path, and create it if it is missing and its type allows that.

    Raises:
        VolumeError: The path has the wrong type or cannot be accessed.
    """
    path = Path(source.path)
    try:
        return await on_disk(disks, path, lambda: _prepare_path(path, source.type))
    except OSError as error:
        raise VolumeError(f"cannot set up hostPath {source.path}: {error.strerror}") from error


def host_paths_into(
    pod: core_v1.Pod, volumes: Iterable[LocalVolume], *, node: str
) -> Iterator[tuple[str, Key, Path]]:
    """Yield the name of each hostPath inside a local-path volume, with that volume's key and directory.

    Such a pod must stop and wait like the pods of the claim. It would otherwise keep a replaced directory, or
    keep a failed disk image from being mounted again.
    """
    paths = {each.name: Path(each.host_path.path) for each in pod.spec.volumes if each.host_path}
    for volume in volumes if paths else ():
        if (primary := primary_of(volume)) and primary.node == node:
            for name, path in paths.items():
                if path.is_relative_to(primary.path):
                    yield name, key_of(volume), Path(primary.path)


def _prepare_path(path: Path, kind: str) -> Path:
    if not path.exists():
        if mount_point := missing_mount(path):
            raise VolumeError(unmounted_message(mount_point), problem_reason="HostPathMissing")
        if not kind and str(path).startswith(_PLUGGABLE_DEVICES):
            # A directory in its place would keep the device file from appearing.
            raise VolumeError(f"device {path} is not connected", problem_reason="DeviceDisconnected")
        if kind in ("DirectoryOrCreate", ""):
            # Older runtimes created a missing directory if no type was set. Podman does not, so the agent
            # creates it.
            path.mkdir(parents=True, mode=0o755)
        elif kind == "FileOrCreate":
            path.touch(mode=0o644)
    check = _CHECKS.get(kind)
    if check is not None and not (path.exists() and check[0](path.stat().st_mode)):
        cause = "DeviceDisconnected" if kind.endswith("Device") and not path.exists() else "HostPathMissing"
        raise VolumeError(f"hostPath type check failed: {path} is not {check[1]}", problem_reason=cause)
    return path
