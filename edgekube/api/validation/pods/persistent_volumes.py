"""Validates PersistentVolumes."""

from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common.placement import node_selector
from edgekube.api.validation.pods.volumes import PERSISTENT_SOURCES, source
from edgekube.api.validation.storage.claims import modes_and_classes, storage
from edgekube.lib.json_types import JsonObject

_RECLAIM = ("Delete", "Recycle", "Retain")


def volume(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a PersistentVolume."""
    spec = tree.get("spec", {})
    modes_and_classes(spec, "spec", errors)
    if "nodeAffinity" in spec and errors.check_present(spec["nodeAffinity"], "required", "spec.nodeAffinity"):
        node_selector(spec["nodeAffinity"]["required"], "spec.nodeAffinity.required", errors)
    if not spec.get("capacity"):
        errors.required("spec.capacity")
    elif spec["capacity"].keys() != {"storage"}:
        errors.unsupported("spec.capacity", spec["capacity"], ("storage",))
    else:
        storage(spec["capacity"]["storage"], "spec.capacity[storage]", errors)
    errors.one_of(spec, "persistentVolumeReclaimPolicy", "spec", supported=_RECLAIM)
    if source(spec, PERSISTENT_SOURCES, "spec", errors=errors) is None:
        errors.required("spec", "must specify a volume type")

    if "local" in spec and "nodeAffinity" not in spec:
        errors.required("spec.nodeAffinity", "Local volume requires node affinity")
    if spec.get("volumeAttributesClassName") and "csi" not in spec:
        errors.required("spec.csi", "has to be specified when using volumeAttributesClassName")


def volume_update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change a PersistentVolume's source, mode or node affinity.

    The volumeAttributesClassName also cannot be removed once it is set.

    Args:
        tree: The updated PersistentVolume.
        old: The stored PersistentVolume.
    """
    spec = tree.get("spec", {})
    before = old.get("spec", {})
    if any(spec.get(name) != before.get(name) for name in PERSISTENT_SOURCES):
        errors.forbidden(
            "spec.persistentvolumesource", "spec.persistentvolumesource is immutable after creation"
        )
    errors.unchanged(spec, before, "volumeMode", "spec")
    if "nodeAffinity" in before:
        errors.unchanged(spec, before, "nodeAffinity", "")
    if before.get("volumeAttributesClassName") and "volumeAttributesClassName" not in spec:
        errors.forbidden("spec.volumeAttributesClassName", "update from non-nil value to nil is forbidden")
