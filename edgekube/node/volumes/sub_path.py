"""
subPath mounts: a part of a volume, opened once and bind-mounted where no pod can reach (kubelet's subpath_linux.go).

The runtime opens what it mounts by name, later: a pod that shares the volume could have put a link there.
"""

import os
import stat
from dataclasses import dataclass
from pathlib import Path

from edgekube.lib.filesystem.beneath import open_beneath
from edgekube.lib.filesystem.mounts import mount_bind, unmount_below
from edgekube.node.env.environment import ConfigError


@dataclass(frozen=True, slots=True, kw_only=True)
class SubPath:
    """A part of a volume; `make`: make folders that are missing."""

    volume: Path
    path: str
    make: bool
    propagation: str


class SubPathMounts:
    """Mounts below `folder`, by pod and container. Without `may_mount` (tests without root) they are only looked at."""

    def __init__(self, folder: Path, *, may_mount: bool) -> None:
        self._folder = folder
        self._may_mount = may_mount

    def replace(self, pod_uid: str, container: str, wanted: dict[str, SubPath]) -> dict[str, Path]:
        """
        Mount what a new container wants, by any key, and return where it is; blocking. Raises ConfigError.

        What was mounted for an earlier one goes: a running container has mounts of its own.
        """
        place = self._folder / pod_uid / container
        _remove(place)
        return {
            key: self._mount(sub_path, place / str(number))
            for number, (key, sub_path) in enumerate(wanted.items())
        }

    def remove(self, pod_uid: str) -> None:
        """Unmount what a pod has; blocking. Raises OSError."""
        if (self._folder / pod_uid).is_dir():
            for place in (self._folder / pod_uid).iterdir():
                _remove(place)
            (self._folder / pod_uid).rmdir()

    def _mount(self, wanted: SubPath, target: Path) -> Path:
        if wanted.path.startswith("/") or ".." in Path(wanted.path).parts:
            raise ConfigError(f"subPath {wanted.path!r} must not leave its volume")
        try:
            found = open_beneath(wanted.volume, wanted.path, make=wanted.make)
            try:
                if not self._may_mount:
                    return Path(f"/proc/self/fd/{found}").readlink()
                mount_bind(found, target, propagation=wanted.propagation)
            finally:
                os.close(found)
        except OSError as error:
            if isinstance(error, FileNotFoundError) and not wanted.make:
                # A key that a ConfigMap or Secret lacks is an empty folder, as at the kubelet.
                target.mkdir(parents=True, exist_ok=True)
                return target
            raise ConfigError(
                f"failed to prepare subPath for volumeMount: {wanted.path}: {error.strerror}"
            ) from error
        return target


def _remove(place: Path) -> None:
    """Unmount and remove mount points; never what is in them."""
    if not place.is_dir():
        return
    unmount_below(place)
    for target in place.iterdir():
        if stat.S_ISDIR(target.lstat().st_mode):
            target.rmdir()
        else:
            target.unlink()
    place.rmdir()
