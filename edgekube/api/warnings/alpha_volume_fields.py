"""Generates warnings for the alpha fields of volumes, which the API server stores but the agent ignores.

Kubernetes 1.37 silently drops these fields unless the feature gates VolumeBindMountOptions,
EmptyDirVolumeMode and AtomicWriteVolumeUserFields are enabled. The fields restrict access to files, so the
user needs to know that they have no effect.
"""

from collections.abc import Iterator

from edgekube.lib.json_types import JsonObject

IGNORED = "ignored, because edgekube does not support this alpha field"
OWNER_REMEDY = "To give a container access to the files, set securityContext.fsGroup in the pod"


def ignored_in_mounts(container: JsonObject, path: str) -> Iterator[str]:
    """Yield a warning for each volume mount of a container that has `bindMountOptions`."""
    for index, mount in enumerate(container.get("volumeMounts") or ()):
        if mount.get("bindMountOptions"):
            yield (
                f"{path}.volumeMounts[{index}].bindMountOptions: {IGNORED}. "
                "Use a PersistentVolume with mountOptions instead"
            )


def ignored_in_volume(volume: JsonObject, path: str) -> Iterator[str]:
    """Yield a warning for the mode of an emptyDir volume, and for each field that sets a file's owner."""
    if (volume.get("emptyDir") or {}).get("mode") is not None:
        yield f"{path}.emptyDir.mode: {IGNORED}. Run chmod in an init container instead"
    for kind in ("configMap", "secret", "downwardAPI", "projected"):
        for field_path in _owner_fields(volume.get(kind) or {}, f"{path}.{kind}"):
            yield f"{field_path}: {IGNORED}. {OWNER_REMEDY}"


def _owner_fields(source: JsonObject, path: str) -> Iterator[str]:
    """Yield the paths of the fields that set an owner in a volume source, its items or its projections."""
    for name in ("defaultUser", "user"):
        if source.get(name) is not None:
            yield f"{path}.{name}"
    for index, item in enumerate(source.get("items") or ()):
        yield from _owner_fields(item, f"{path}.items[{index}]")
    for index, projection in enumerate(source.get("sources") or ()):
        for kind, nested in projection.items():
            yield from _owner_fields(nested or {}, f"{path}.sources[{index}].{kind}")
