"""Creates the IPC namespace, the UTS namespace and the /dev/shm that the containers of a pod share.

With containerd, these belong to the pod's pause container. Here they are mounts among the pod's volumes. They
therefore outlive each container, and they are removed together with the volumes.
"""

from pathlib import Path

from edgekube.agent.kubelet.common.pod_folder import PodFolder
from edgekube.agent.kubelet.volumes.base import VolumeError
from edgekube.api.types import core_v1
from edgekube.lib.filesystem.mounts import mount_tmpfs
from edgekube.lib.process.namespaces import Namespace, create_namespace, is_namespace

SHM_SIZE_BYTES = 64 << 20
"""The size of a pod's /dev/shm, which is the same as in containerd."""


def create_pod_namespaces(pod: core_v1.Pod, folder: PodFolder, *, hostname: str) -> None:
    """Create a pod's shared namespaces and /dev/shm, unless they exist or the pod uses those of the node.

    Raises:
        VolumeError: A namespace or the tmpfs cannot be created.
    """
    try:
        folder.volumes.mkdir(parents=True, exist_ok=True)
        if not pod.spec.host_network:
            create_namespace(_path(folder, Namespace.UTS), Namespace.UTS, hostname=hostname)
        if not pod.spec.host_ipc:
            create_namespace(_path(folder, Namespace.IPC), Namespace.IPC)
            if not shared_memory(folder).is_mount():
                mount_tmpfs(shared_memory(folder), size=SHM_SIZE_BYTES, executable=False)
                shared_memory(folder).chmod(0o1777)
    except OSError as error:
        raise VolumeError(f"cannot create the pod's namespaces and shared memory: {error}") from error


def pod_namespace(folder: PodFolder, kind: Namespace) -> str:
    """Return the path of a pod's IPC or UTS namespace, or "" if the pod does not have one."""
    path = _path(folder, kind)
    return str(path) if is_namespace(path) else ""


def shared_memory(folder: PodFolder) -> Path:
    """Return the mount point of a pod's /dev/shm on the node."""
    return folder.volume(".shm")


def _path(folder: PodFolder, kind: Namespace) -> Path:
    # These names cannot collide with a volume name, which starts with a letter or a digit.
    return folder.volume(f".{kind.name.lower()}")
