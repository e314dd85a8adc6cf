"""Validates PersistentVolumes."""

import posixpath

from edgekube.api.field_errors import FieldErrors
from edgekube.api.helpers.persistent_volumes import LOCAL_PATH, PROVISIONED_BY
from edgekube.api.validation.common.placement import node_selector
from edgekube.api.validation.pods.volumes import PERSISTENT_SOURCES, source
from edgekube.api.validation.storage.claims import modes_and_classes, storage
from edgekube.api.validation.storage.network_volumes import iscsi_interface
from edgekube.lib.json_types import JsonObject

_SECRET_FIELDS = {"cinder": ("namespace",), "storageos": ("namespace",), "iscsi": ("name",)}
"""The fields that a source's `secretRef` needs only in a PersistentVolume."""
_RECLAIM = ("Delete", "Recycle", "Retain")


def volume(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a PersistentVolume."""
    spec = tree.get("spec", {})
    _shared_fields(spec, "spec", errors)
    iscsi_interface(spec, tree.get("metadata", {}).get("name", ""), "metadata", errors=errors)
    if "nodeAffinity" in spec and errors.check_present(spec["nodeAffinity"], "required", "spec.nodeAffinity"):
        node_selector(spec["nodeAffinity"]["required"], "spec.nodeAffinity.required", errors)
    if not spec.get("capacity"):
        errors.required("spec.capacity")
    elif spec["capacity"].keys() != {"storage"}:
        errors.unsupported("spec.capacity", spec["capacity"], ("storage",))
    else:
        storage(spec["capacity"]["storage"], "spec.capacity[storage]", errors)
    errors.one_of(spec, "persistentVolumeReclaimPolicy", "spec", supported=_RECLAIM)
    is_root = "hostPath" in spec and not posixpath.normpath(spec["hostPath"]["path"]).strip("/")
    if is_root and spec.get("persistentVolumeReclaimPolicy") == "Recycle":
        errors.forbidden(
            "spec.persistentVolumeReclaimPolicy", "may not be 'recycle' for a hostPath mount of '/'"
        )
    if "local" in spec and "nodeAffinity" not in spec:
        errors.required("spec.nodeAffinity", "Local volume requires node affinity")


def inline_spec(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Validate the PersistentVolumeSpec that a VolumeAttachment contains in place of a volume's name."""
    _shared_fields({"volumeMode": "Filesystem", **spec}, path, errors)
    errors.check_present(spec, "csi", path)
    errors.one_of_if_present(
        spec, path, persistentVolumeReclaimPolicy=("Retain",), volumeMode=("Filesystem",)
    )
    for field in filter(spec.__contains__, ("claimRef", "capacity", "nodeAffinity", "storageClassName")):
        errors.forbidden(f"{path}.{field}", "may not be specified in the context of inline volumes")


def _shared_fields(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    modes_and_classes(spec, path, errors)
    name = source(spec, PERSISTENT_SOURCES, path, errors=errors)
    if name is None:
        errors.required(path, "must specify a volume type")
    elif name in _SECRET_FIELDS and "secretRef" in spec[name]:
        for field in _SECRET_FIELDS[name]:
            errors.check_present(spec[name]["secretRef"], field, f"{path}.{name}.secretRef")
    if "volumeAttributesClassName" in spec:
        errors.check_present(spec, "volumeAttributesClassName", path)
        if "csi" not in spec:
            errors.required(f"{path}.csi", "has to be specified when using volumeAttributesClassName")


def volume_update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change a PersistentVolume's source, mode or node affinity.

    The volumeAttributesClassName also cannot be removed once it is set.

    Args:
        tree: The updated PersistentVolume.
        old: The stored PersistentVolume.
    """
    spec = tree.get("spec", {})
    before = old.get("spec", {})
    if old.get("metadata", {}).get("annotations", {}).get(PROVISIONED_BY) == LOCAL_PATH:
        # The node and the path of a local-path volume change when it moves.
        movable = {"local", "hostPath", "nodeAffinity"} & spec.keys() & before.keys()
        before = before | {name: spec[name] for name in movable}
    if any(spec.get(name) != before.get(name) for name in PERSISTENT_SOURCES):
        errors.forbidden(
            "spec.persistentvolumesource", "spec.persistentvolumesource is immutable after creation"
        )
    errors.unchanged(spec, before, "volumeMode", "spec")
    if "nodeAffinity" in before:
        errors.unchanged(spec, before, "nodeAffinity", "")
    if before.get("volumeAttributesClassName") and "volumeAttributesClassName" not in spec:
        errors.forbidden("spec.volumeAttributesClassName", "update from non-nil value to nil is forbidden")
