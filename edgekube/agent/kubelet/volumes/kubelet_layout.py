"""Makes the pods' data visible at the paths where the kubelet keeps it.

Backup tools depend on that layout. Velero's node agent exits unless `/var/lib/kubelet/pods` has a directory
for the UID of every running pod, and it reads a volume from `<UID>/volumes/*/<name>`.

The data of an emptyDir volume stays in the agent's data directory, which may be on another disk, and is
bind-mounted here. This module removes only empty directories, so it can never delete a volume's data.
"""

import contextlib
import logging
import os
import stat
from pathlib import Path

from edgekube.lib.filesystem.mounts import mount_bind, unmount_below, unmount_bind

log = logging.getLogger(__name__)

POD_DIRECTORY_MODE = 0o700
"""Other accounts on the node must not reach the volumes, which are often writable for all users."""


def pod_directory(root: Path, uid: str) -> Path:
    """Return a pod's directory below the kubelet's root directory."""
    return root / "pods" / uid


def create_pod_directory(root: Path, uid: str) -> None:
    """Create a pod's directory below the kubelet's root directory. A failure is only logged."""
    folder = pod_directory(root, uid)
    try:
        folder.mkdir(parents=True, exist_ok=True)
        if stat.S_IMODE(folder.stat().st_mode) != POD_DIRECTORY_MODE:
            folder.chmod(POD_DIRECTORY_MODE)
    except OSError as error:
        log.warning("cannot create the directory in which backup tools search for pod %s: %s", uid, error)


def volume_directory(root: Path, uid: str, *, plugin: str, name: str) -> Path:
    """Return the path at which the kubelet keeps a pod's volume.

    Args:
        root: The kubelet's root directory.
        uid: The pod's UID.
        plugin: The name of the kubelet's volume plugin, such as "empty-dir".
        name: The name of the PersistentVolume, or the name in the pod's spec for other volumes.
    """
    return pod_directory(root, uid) / "volumes" / f"kubernetes.io~{plugin}" / name


def bind_volume(source: Path, target: Path) -> None:
    """Bind-mount a directory at `target`, unless it is already there. This call blocks.

    A source that is not a directory, such as a block device, is skipped.

    Raises:
        OSError: The directory cannot be mounted.
    """
    if not source.is_dir() or (target.exists() and target.samefile(source)):
        return
    if target.exists():
        unmount_bind(target)
        target.rmdir()
    descriptor = os.open(source, os.O_PATH | os.O_CLOEXEC)
    try:
        # With shared propagation, removing this mount would also unmount the disks below `source`.
        mount_bind(descriptor, target, propagation="private")
    except OSError:
        # A backup of an empty directory would appear to succeed.
        with contextlib.suppress(OSError):
            target.rmdir()
        raise
    finally:
        os.close(descriptor)


def remove_pod_directory(root: Path, uid: str) -> None:
    """Unmount the volumes in a pod's directory and remove it. This call blocks.

    Network volumes must have been unmounted before.

    Raises:
        OSError: A volume cannot be unmounted.
    """
    folder = pod_directory(root, uid)
    if not uid or not folder.is_dir():
        return
    unmount_below(folder)
    for pattern in ("volumes/*/*", "volumes/*", "volumes"):
        for path in folder.glob(pattern):
            with contextlib.suppress(OSError):
                path.rmdir()
    with contextlib.suppress(OSError):
        folder.rmdir()
