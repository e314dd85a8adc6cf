"""Prepare subPath mounts safely, like the kubelet's subpath_linux.go.

The runtime opens mount sources by name. Before it does, a pod that shares the volume could replace the
subPath with a symlink. The agent therefore opens the subPath once and bind-mounts it at a location that no
pod can reach.
"""

import stat
from dataclasses import dataclass
from pathlib import Path

from edgekube.agent.kubelet.env.environment import ConfigError
from edgekube.lib.filesystem.beneath import open_beneath
from edgekube.lib.filesystem.files import closing_descriptor
from edgekube.lib.filesystem.mounts import mount_bind, unmount_below


@dataclass(frozen=True, slots=True, kw_only=True)
class SubPath:
    """A path within a volume. If `make` is true, missing directories are created."""

    volume: Path
    path: str
    make: bool
    propagation: str


class SubPathMounts:
    """Manages the subPath bind mounts below `folder`, grouped by pod and container.

    If `may_mount` is false, as in tests without root, paths are checked but not mounted.
    """

    def __init__(self, folder: Path, *, may_mount: bool) -> None:
        self._folder = folder
        self._may_mount = may_mount

    def replace(self, pod_uid: str, container: str, sub_paths: dict[str, SubPath]) -> dict[str, Path]:
        """Replace a container's subPath mounts with those for its next start. This call blocks.

        Removing the previous mounts is safe, because a running container has copies of them in its own
        mount namespace.

        Args:
            container: The name of the container.
            sub_paths: The subPaths to mount, under keys that the caller chooses.

        Returns:
            The mount point for each key of `sub_paths`.

        Raises:
            ConfigError: A subPath leaves its volume or cannot be mounted.
        """
        container_dir = self._folder / pod_uid / container
        _remove(container_dir)
        return {
            key: self._mount(sub_path, container_dir / str(number))
            for number, (key, sub_path) in enumerate(sub_paths.items())
        }

    def remove(self, pod_uid: str) -> None:
        """Unmount all subPaths of a pod. This call blocks.

        Raises:
            OSError: A mount point cannot be removed.
        """
        if (self._folder / pod_uid).is_dir():
            for container_dir in (self._folder / pod_uid).iterdir():
                _remove(container_dir)
            (self._folder / pod_uid).rmdir()

    def _mount(self, sub_path: SubPath, target: Path) -> Path:
        if sub_path.path.startswith("/") or ".." in Path(sub_path.path).parts:
            raise ConfigError(f"subPath {sub_path.path!r} must not leave its volume")
        try:
            with closing_descriptor(
                open_beneath(sub_path.volume, sub_path.path, make=sub_path.make)
            ) as descriptor:
                if not self._may_mount:
                    return Path(f"/proc/self/fd/{descriptor}").readlink()
                mount_bind(descriptor, target, propagation=sub_path.propagation)
        except OSError as error:
            if isinstance(error, FileNotFoundError) and not sub_path.make:
                # As in the kubelet, a key that is missing from a ConfigMap or Secret becomes an empty
                # directory.
                target.mkdir(parents=True, exist_ok=True)
                return target
            raise ConfigError(
                f"failed to prepare subPath for volumeMount: {sub_path.path}: {error.strerror}"
            ) from error
        return target


def _remove(container_dir: Path) -> None:
    """Unmount and remove the mount points in a directory, without deleting the mounted data."""
    if not container_dir.is_dir():
        return
    unmount_below(container_dir)
    for target in container_dir.iterdir():
        if stat.S_ISDIR(target.lstat().st_mode):
            target.rmdir()
        else:
            target.unlink()
    container_dir.rmdir()
