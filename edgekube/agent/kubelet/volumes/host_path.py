"""Set up hostPath volumes and check that each path has the requested type."""

import stat
from collections.abc import Callable
from pathlib import Path

from edgekube.agent.kubelet.volumes.base import MountedVolume, VolumeContext, VolumeError, on_disk
from edgekube.api.types import core_v1

_CHECKS: dict[str, tuple[Callable[[int], bool], str]] = {
    "Directory": (stat.S_ISDIR, "a directory"),
    "DirectoryOrCreate": (stat.S_ISDIR, "a directory"),
    "File": (stat.S_ISREG, "a file"),
    "FileOrCreate": (stat.S_ISREG, "a file"),
    "Socket": (stat.S_ISSOCK, "a socket file"),
    "CharDevice": (stat.S_ISCHR, "a character device"),
    "BlockDevice": (stat.S_ISBLK, "a block device"),
}


async def make(context: VolumeContext, volume: core_v1.Volume, _folder: Path) -> MountedVolume:
    """Check a hostPath volume's path, and create it if it is missing and its type allows that.

    Raises:
        VolumeError: The path has the wrong type or cannot be accessed.
    """
    source = volume.host_path
    assert source is not None
    path = Path(source.path)
    kind = source.type
    try:
        return MountedVolume(await on_disk(context.disks, path, lambda: _prepare_path(path, kind)))
    except OSError as error:
        raise VolumeError(f"cannot set up hostPath {source.path}: {error.strerror}") from error


def _prepare_path(path: Path, kind: str) -> Path:
    if not path.exists():
        if kind in ("DirectoryOrCreate", ""):
            # Older runtimes created a missing directory if no type was set. Podman does not, so the agent
            # creates it.
            path.mkdir(parents=True, mode=0o755)
        elif kind == "FileOrCreate":
            path.touch(mode=0o644)
    check = _CHECKS.get(kind)
    if check is not None and not (path.exists() and check[0](path.stat().st_mode)):
        raise VolumeError(f"hostPath type check failed: {path} is not {check[1]}")
    return path
