"""PersistentVolumeClaims: the path of the volume that a claim is bound to."""

import contextlib
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

import msgspec

from edgekube.api.helpers.persistent_volumes import LOCAL_PATH
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.filesystem.files import private_folder
from edgekube.node.volumes import host_path
from edgekube.node.volumes.base import MountedVolume, VolumeContext, VolumeError, on_disk
from edgekube.node.volumes.ownership import give
from edgekube.node_state.cluster_cache import ClusterCache

OPEN = 0o777
"""Mode of a new volume: whatever user a container runs as may write (as local-path-provisioner has it)."""


NETWORK_KINDS = ("nfs", "iscsi", "csi")
INLINE_FILE_SYSTEMS = {"ext4": ("errors=remount-ro",), "ext3": ("errors=remount-ro",), "xfs": ()}
"""
Types and mount options of a disk that a pod's author names, and may have written.

`proc` or `devtmpfs` would be the node's own, `fuse.sh` would run the disk, and a superblock may say errors=panic.
"""


class NetworkVolume(NamedTuple):
    """A volume that is mounted at `path`; one that is `inline` in its pod has the spec of a PersistentVolume, too."""

    kind: str
    name: str
    spec: core_v1.PersistentVolumeSpec
    path: Path
    inline: bool
    read_only: bool


def network_volume(
    cache: ClusterCache, pod: core_v1.Pod, volume: core_v1.Volume, *, root: Path
) -> NetworkVolume | None:
    """Return what is to be mounted below `root` for a pod's volume; None for local ones. Raises VolumeError."""
    claimed = volume.persistent_volume_claim
    found = source_of(cache, pod, volume) if claimed or volume.ephemeral else None
    kind = next((kind for kind in NETWORK_KINDS if getattr(found.spec if found else volume, kind)), None)
    if kind is None:
        return None
    if found is not None:
        name = found.metadata.name
        spec = found.spec
    else:
        handle = "csi-" + sha256(f"{pod.metadata.uid}{volume.name}".encode()).hexdigest()
        source = msgspec.to_builtins(getattr(volume, kind)) | {"volumeHandle": handle}
        name = volume.name
        spec = msgspec.convert({kind: source}, core_v1.PersistentVolumeSpec)
        if volume.iscsi is not None:
            spec = msgspec.structs.replace(
                spec, mount_options=_inline_options(volume.iscsi.fs_type or "ext4")
            )
    path = root / "pods" / pod.metadata.uid / "volumes" / f"kubernetes.io~{kind}" / name
    # Several volumes of a pod may name one claim, and have one mount.
    claims = [each.persistent_volume_claim for each in pod.spec.volumes if each.persistent_volume_claim]
    read_only = getattr(spec, kind).read_only or (
        claimed and all(c.read_only for c in claims if c.claim_name == claimed.claim_name)
    )
    return NetworkVolume(
        kind, name, spec, path / "mount" if kind == "csi" else path, found is None, bool(read_only)
    )


def _inline_options(fs_type: str) -> tuple[str, ...]:
    if fs_type not in INLINE_FILE_SYSTEMS:
        raise VolumeError(
            f"iscsi.fsType {fs_type!r} needs a PersistentVolume; in a pod it is one of {', '.join(INLINE_FILE_SYSTEMS)}"
        )
    return INLINE_FILE_SYSTEMS[fs_type]


def key_of_claim(pod: core_v1.Pod, volume: core_v1.Volume) -> Key:
    """Return the claim that a volume of the pod names, or that was made for it (generic ephemeral volumes)."""
    meta = pod.metadata
    if volume.persistent_volume_claim is not None:
        return Key(meta.namespace, volume.persistent_volume_claim.claim_name)
    return Key(meta.namespace, f"{meta.name}-{volume.name}")


def source_of(cache: ClusterCache, pod: core_v1.Pod, volume: core_v1.Volume) -> core_v1.PersistentVolume:
    """Return the PersistentVolume behind a claim; raises VolumeError."""
    key = key_of_claim(pod, volume)
    claim = cache.claims.get(key)
    if claim is None:
        raise VolumeError(f'persistentvolumeclaim "{key.name}" not found')
    found = cache.volumes.get(Key("", claim.spec.volume_name)) if claim.spec.volume_name else None
    ref = found.spec.claim_ref if found is not None else None
    if found is None or ref is None or ref.uid != claim.metadata.uid:
        raise VolumeError(f'persistentvolumeclaim "{key.name}" is not bound')
    return found


def path_of(cache: ClusterCache, pod: core_v1.Pod, volume: core_v1.Volume) -> Path:
    """Return where the data are; raises VolumeError."""
    spec = source_of(cache, pod, volume).spec
    if spec.host_path is not None:
        return Path(spec.host_path.path)
    if spec.local is not None:
        return Path(spec.local.path)
    raise VolumeError(
        f'volume "{volume.name}": no volume plugin matched: hostPath, local, nfs, iscsi and csi are served'
    )


async def make(context: VolumeContext, volume: core_v1.Volume, folder: Path) -> MountedVolume:
    """Check that the data are there; a new directory of ours is made. Raises VolumeError."""
    found = source_of(context.cache, context.pod, volume)
    path = path_of(context.cache, context.pod, volume)
    if found.spec.local is not None:
        there, folder_there = await on_disk(context.disks, path, lambda: (path.exists(), path.is_dir()))
        if not there:
            raise VolumeError(f'path "{path}" does not exist')
        if context.fs_group is not None and folder_there:
            await _give(context, volume, path, context.fs_group)
        return MountedVolume(path)
    ours = LOCAL_PATH in found.metadata.finalizers
    fresh = ours and not await on_disk(context.disks, path, path.exists)
    shown = core_v1.Volume(name=volume.name, host_path=found.spec.host_path)
    made = await host_path.make(context, shown, folder)
    if ours:
        await on_disk(context.disks, path, partial(_close_storage, path))
    if fresh:
        path.chmod(OPEN)
    return made


def _close_storage(volume: Path) -> None:
    """
    Keep the node's other accounts out of the folder of volumes, unless it holds other things, too.

    Volumes are open to all users, and a pod may leave a set-uid program there.
    """
    with contextlib.suppress(OSError):  # A file system may know no modes.
        if all(
            each == volume or each.name.startswith(("pvc-", "lost+found")) for each in volume.parent.iterdir()
        ):
            private_folder(volume.parent)


async def _give(context: VolumeContext, volume: core_v1.Volume, path: Path, group: int) -> None:
    """Give a local volume to the pod's group: once, before its first container, for that may take long."""
    if context.resumed:
        return
    claim = volume.persistent_volume_claim
    read_only = claim is not None and bool(claim.read_only)
    policy = context.fs_group_policy
    try:
        work = partial(give, path, group, policy=policy, read_only=read_only)
        await on_disk(context.disks, path, work, patience=None)
    except OSError as error:
        raise VolumeError(f"applyFSGroup failed for vol {volume.name}: {error}") from error
