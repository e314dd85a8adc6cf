"""Resolve a PersistentVolumeClaim to its bound volume, and set up local PersistentVolumes."""

import contextlib
from collections.abc import Iterator
from functools import partial
from hashlib import sha256
from pathlib import Path
from typing import NamedTuple

import msgspec

from edgekube.agent.kubelet.volumes import host_path
from edgekube.agent.kubelet.volumes.base import (
    MountedVolume,
    VolumeContext,
    VolumeError,
    image_of,
    on_disk,
    unmounted_message,
)
from edgekube.agent.kubelet.volumes.kubelet_layout import volume_directory
from edgekube.agent.kubelet.volumes.ownership import apply_fs_group
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.helpers.mount_options import effective_options, restrictions
from edgekube.api.helpers.persistent_volumes import LOCAL_PATH
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.lib.filesystem.mounts import missing_mount

NETWORK_KINDS = ("nfs", "iscsi", "csi")
INLINE_FILE_SYSTEMS = {"ext4": ("errors=remount-ro",), "ext3": ("errors=remount-ro",), "xfs": ()}
"""The file system types that an inline volume may use, with their mount options.

The pod's author chooses the disk and may control its contents. The types `proc` and `devtmpfs` would expose
the node, `fuse.sh` would execute the disk as a script, and a superblock can specify errors=panic.
"""


class NetworkVolume(NamedTuple):
    """An NFS, iSCSI or CSI volume to mount at `path`.

    If `claim` is None, the pod defines the volume inline, and `spec` is the equivalent PersistentVolume spec.
    """

    kind: str
    name: str
    spec: core_v1.PersistentVolumeSpec
    path: Path
    claim: Key | None
    read_only: bool

    @property
    def inline(self) -> bool:
        """Whether the pod defines the volume directly, without a claim."""
        return self.claim is None


def network_volume(
    cache: ClusterCache, pod: core_v1.Pod, volume: core_v1.Volume, *, root: Path
) -> NetworkVolume | None:
    """Describe the network mount that a pod's volume needs, or return None for a local volume.

    Args:
        root: The directory below which network volumes are mounted.

    Raises:
        VolumeError: The claim is missing or unbound, or an inline volume has a forbidden file system type.
    """
    claim_source = volume.persistent_volume_claim
    persistent_volume = bound_volume(cache, pod, volume) if claim_source or volume.ephemeral else None
    kind = next(
        (
            kind
            for kind in NETWORK_KINDS
            if getattr(persistent_volume.spec if persistent_volume else volume, kind)
        ),
        None,
    )
    if kind is None:
        return None
    if persistent_volume is not None:
        name = persistent_volume.metadata.name
        spec = msgspec.structs.replace(persistent_volume.spec, mount_options=_options(persistent_volume))
    else:
        handle = "csi-" + sha256(f"{pod.metadata.uid}{volume.name}".encode()).hexdigest()
        source = msgspec.to_builtins(getattr(volume, kind)) | {"volumeHandle": handle}
        name = volume.name
        spec = msgspec.convert({kind: source}, core_v1.PersistentVolumeSpec)
        if volume.iscsi is not None:
            spec = msgspec.structs.replace(
                spec, mount_options=_inline_options(volume.iscsi.fs_type or "ext4")
            )
    path = volume_directory(root, pod.metadata.uid, plugin=kind, name=name)
    # Several volumes of a pod can refer to the same claim. They share one mount.
    claims = [each.persistent_volume_claim for each in pod.spec.volumes if each.persistent_volume_claim]
    read_only = getattr(spec, kind).read_only or (
        claim_source and all(c.read_only for c in claims if c.claim_name == claim_source.claim_name)
    )
    return NetworkVolume(
        kind,
        name,
        spec,
        path / "mount" if kind == "csi" else path,
        key_of_claim(pod, volume) if persistent_volume else None,
        bool(read_only),
    )


def _options(volume: core_v1.PersistentVolume) -> tuple[str, ...]:
    return effective_options(volume.metadata.annotations, volume.spec.mount_options)


def directory_restrictions(cache: ClusterCache, pod: core_v1.Pod, volume: core_v1.Volume) -> frozenset[str]:
    """Return the flags, such as "ro", that the options of a local or hostPath PersistentVolume set.

    The result is empty for any other volume.

    Raises:
        VolumeError: The claim does not exist or is not bound, or a flag cannot be applied.
    """
    if volume.persistent_volume_claim is None and volume.ephemeral is None:
        return frozenset()
    found = bound_volume(cache, pod, volume)
    if not (found.spec.local or found.spec.host_path) or found.spec.volume_mode == "Block":
        return frozenset()
    flags = restrictions(_options(found))
    if "nosymfollow" in flags:
        raise VolumeError(
            f'the mount option nosymfollow is not supported. Remove it from volume "{found.metadata.name}", '
            "and set it for the whole disk in /etc/fstab"
        )
    return flags


def _inline_options(fs_type: str) -> tuple[str, ...]:
    if fs_type not in INLINE_FILE_SYSTEMS:
        raise VolumeError(
            f"iscsi.fsType {fs_type!r} requires a PersistentVolume; an inline volume must use "
            f"one of {', '.join(INLINE_FILE_SYSTEMS)}"
        )
    return INLINE_FILE_SYSTEMS[fs_type]


def key_of_claim(pod: core_v1.Pod, volume: core_v1.Volume) -> Key:
    """Return the key of a volume's claim, including the generated claim of an ephemeral volume."""
    meta = pod.metadata
    if volume.persistent_volume_claim is not None:
        return Key(meta.namespace, volume.persistent_volume_claim.claim_name)
    return Key(meta.namespace, f"{meta.name}-{volume.name}")


def bound_volume(cache: ClusterCache, pod: core_v1.Pod, volume: core_v1.Volume) -> core_v1.PersistentVolume:
    """Return the PersistentVolume that a pod's volume is bound to through its claim.

    Args:
        volume: The entry of the pod's `spec.volumes` that refers to the claim.

    Raises:
        VolumeError: The claim does not exist or is not bound.
    """
    key = key_of_claim(pod, volume)
    claim = cache.claims.get(key)
    if claim is None:
        raise VolumeError(f'persistentvolumeclaim "{key.name}" not found')
    persistent_volume = cache.volumes.get(Key("", claim.spec.volume_name)) if claim.spec.volume_name else None
    ref = persistent_volume.spec.claim_ref if persistent_volume is not None else None
    if persistent_volume is None or ref is None or ref.uid != claim.metadata.uid:
        raise VolumeError(f'persistentvolumeclaim "{key.name}" is not bound')
    return persistent_volume


def local_volume_name(cache: ClusterCache, pod: core_v1.Pod, volume: core_v1.Volume) -> str:
    """Return the name of the `local` PersistentVolume behind a pod's volume, or "" for any other volume.

    Raises:
        VolumeError: The claim does not exist or is not bound.
    """
    if volume.persistent_volume_claim is None and volume.ephemeral is None:
        return ""
    persistent_volume = bound_volume(cache, pod, volume)
    return persistent_volume.metadata.name if persistent_volume.spec.local else ""


def host_path_of(
    cache: ClusterCache, pod: core_v1.Pod, volume: core_v1.Volume
) -> core_v1.HostPathVolumeSource | None:
    """Return the hostPath of a pod's volume or of the PersistentVolume that it is bound to, if any."""
    if volume.persistent_volume_claim is not None or volume.ephemeral is not None:
        with contextlib.suppress(VolumeError):
            return bound_volume(cache, pod, volume).spec.host_path
    return volume.host_path


def path_of(cache: ClusterCache, pod: core_v1.Pod, volume: core_v1.Volume) -> Path:
    """Return the path on the node of the hostPath or local PersistentVolume behind a claim.

    Args:
        volume: The entry of the pod's `spec.volumes` that refers to the claim.

    Raises:
        VolumeError: The claim is missing or unbound, or the volume has another type.
    """
    spec = bound_volume(cache, pod, volume).spec
    if spec.host_path is not None:
        return Path(spec.host_path.path)
    if spec.local is not None:
        return Path(spec.local.path)
    raise VolumeError(
        f'volume "{volume.name}": no volume plugin matched: the supported types are hostPath, '
        "local, nfs, iscsi and csi"
    )


async def make(context: VolumeContext, volume: core_v1.Volume, folder: Path) -> MountedVolume:
    """Set up a PersistentVolumeClaim that is bound to a hostPath or local PersistentVolume.

    The directory of a local volume is never created here, because that would hide a loss of its data.

    Args:
        volume: The entry of the pod's `spec.volumes` that refers to the claim.
        folder: The pod's directory for this volume. It is not used, because the data is at the
            PersistentVolume's path.

    Raises:
        VolumeError: The claim is not bound, or the volume's path cannot be used.
    """
    persistent_volume = bound_volume(context.cache, context.pod, volume)
    path = path_of(context.cache, context.pod, volume)
    is_writable = "ro" not in directory_restrictions(context.cache, context.pod, volume)
    if persistent_volume.spec.local is not None:
        if context.fs_group is not None and is_writable and await on_disk(context.disks, path, path.is_dir):
            await _apply_fs_group(context, volume, path, context.fs_group)
        return MountedVolume(path)
    host_volume = core_v1.Volume(name=volume.name, host_path=persistent_volume.spec.host_path)
    return await host_path.make(context, host_volume, folder)


def local_paths(cache: ClusterCache, pod: core_v1.Pod) -> Iterator[tuple[str, Key, Path]]:
    """Yield the name in the pod, the key and the path of each `local` or local-path PersistentVolume.

    Claims that are not bound are omitted. Setting them up or mounting them reports the error.
    """
    for volume in pod.spec.volumes:
        if volume.persistent_volume_claim is not None or volume.ephemeral is not None:
            with contextlib.suppress(VolumeError):
                found = bound_volume(cache, pod, volume)
                key = Key("", found.metadata.name)
                if (
                    found.spec.local
                    or LOCAL_PATH in found.metadata.finalizers
                    or cache.local_volumes.get(key)
                ):
                    yield volume.name, key, path_of(cache, pod, volume)


def volume_epochs(cache: ClusterCache, pod: core_v1.Pod) -> str:
    """Return a text that changes when a pod's data is replaced, or "" if no init container can repeat."""
    if not pod.spec.init_containers or pod.spec.restart_policy != "Always":
        return ""
    volumes = (cache.local_volumes.get(key) for _, key, _ in local_paths(cache, pod))
    return ",".join(str(each.spec.epoch) for each in volumes if each)


def path_problem(path: Path, *, is_block: bool) -> str:
    """Return why a volume that has no LocalVolume cannot be used, or "" if it can. This call blocks.

    Args:
        is_block: Whether the volume has volumeMode Block.
    """
    if mount_point := missing_mount(path):
        return unmounted_message(mount_point)
    if not is_block and path.is_block_device():
        # The kubelet would format and mount the device. A bind mount would only expose the device file.
        return f'path "{path}" is a block device. Mount it in /etc/fstab, and use the mount point as the path'
    if image_of(path).is_file() and not path.is_mount():
        return f"its data is in a disk image. Run: sudo mount -m -o loop,subvol=data {image_of(path)} {path}"
    return "" if path.exists() else f'path "{path}" does not exist'


async def _apply_fs_group(context: VolumeContext, volume: core_v1.Volume, path: Path, group: int) -> None:
    """Apply the pod's fsGroup to a local volume.

    This can be slow, so it happens only once, before the pod's first container starts.
    """
    if context.resumed:
        return
    claim = volume.persistent_volume_claim
    read_only = claim is not None and bool(claim.read_only)
    policy = context.fs_group_policy
    try:
        work = partial(apply_fs_group, path, group, policy=policy, read_only=read_only)
        await on_disk(context.disks, path, work, timeout_seconds=None)
    except OSError as error:
        raise VolumeError(f"applyFSGroup failed for vol {volume.name}: {error}") from error
