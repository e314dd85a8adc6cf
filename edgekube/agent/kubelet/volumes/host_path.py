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


async def check(disks: DaemonThreads, source: core_v1.HostPathVolumeSource) -> None:
    """Raise VolumeError if the path has the wrong type, or is missing and would not be created.

    An unmounted disk is no error here, because a pod that only reads it can start without it.
    """
    path = Path(source.path)

    def examine() -> None:
        if path.exists() or not missing_mount(path):
            _check_path(path, source.type)

    try:
        await on_disk(disks, path, examine)
    except OSError as error:
        raise VolumeError(f"cannot check hostPath {source.path}: {error.strerror}") from error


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


def _check_path(path: Path, kind: str) -> None:
    exists = path.exists()
    if not exists and not kind and str(path).startswith(_PLUGGABLE_DEVICES):
        # A directory in its place would keep the device file from appearing.
        raise VolumeError(f"device {path} is not connected", problem_reason="DeviceDisconnected")
    may_create = kind == "DirectoryOrCreate" or (kind == "FileOrCreate" and path.parent.is_dir())
    if kind not in _CHECKS or (may_create and not exists):
        return
    has_type, description = _CHECKS[kind]
    if not (exists and has_type(path.stat().st_mode)):
        cause = "DeviceDisconnected" if kind.endswith("Device") and not exists else "HostPathMissing"
        raise VolumeError(f"hostPath type check failed: {path} is not {description}", problem_reason=cause)


def _prepare_path(path: Path, kind: str) -> Path:
    is_missing = not path.exists()
    if is_missing and (mount_point := missing_mount(path)):
        raise VolumeError(unmounted_message(mount_point), problem_reason="HostPathMissing")
    _check_path(path, kind)
    if is_missing and kind in ("DirectoryOrCreate", ""):
        # Older runtimes created a missing directory if no type was set. Podman does not.
        path.mkdir(parents=True, mode=0o755)
    elif is_missing and kind == "FileOrCreate":
        path.touch(mode=0o644)
    return path
