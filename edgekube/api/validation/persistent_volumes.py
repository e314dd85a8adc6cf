"""Validation of PersistentVolumes and their claims."""

from typing import Any

from edgekube.api import quantity
from edgekube.api.validation import names
from edgekube.api.validation.field_errors import POSITIVE, FieldErrors
from edgekube.api.validation.placement import node_selector
from edgekube.api.validation.volumes import PERSISTENT_SOURCES, source

Tree = dict[str, Any]
_ACCESS_MODES = ("ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod")
_RECLAIM = ("Delete", "Recycle", "Retain")
_MODES = ("Block", "Filesystem")
_CLASS = "volume.beta.kubernetes.io/storage-class"
_CLAIM_FROZEN = "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims"


def volume(tree: Tree, errors: FieldErrors) -> None:
    """Check a PersistentVolume."""
    spec = tree.get("spec", {})
    _modes_and_classes(spec, "spec", errors)
    if "nodeAffinity" in spec and errors.given(spec["nodeAffinity"], "required", "spec.nodeAffinity"):
        node_selector(spec["nodeAffinity"]["required"], "spec.nodeAffinity.required", errors)
    if not spec.get("capacity"):
        errors.required("spec.capacity")
    elif "storage" not in spec["capacity"]:
        errors.unsupported("spec.capacity", "", ("storage",))
    else:
        _storage(spec["capacity"]["storage"], "spec.capacity[storage]", errors)
    errors.one_of(spec, "persistentVolumeReclaimPolicy", "spec", supported=_RECLAIM)
    if source(spec, PERSISTENT_SOURCES, "spec", errors=errors) is None:
        errors.required("spec", "must specify a volume type")


def volume_update(tree: Tree, old: Tree, errors: FieldErrors) -> None:
    """Check what may not change."""
    spec, before = tree.get("spec", {}), old.get("spec", {})
    if any(spec.get(name) != before.get(name) for name in PERSISTENT_SOURCES):
        errors.forbidden(
            "spec.persistentvolumesource", "spec.persistentvolumesource is immutable after creation"
        )
    errors.unchanged(spec, before, "volumeMode", "spec")


def claim(tree: Tree, errors: FieldErrors) -> None:
    """Check a PersistentVolumeClaim."""
    claim_spec(tree.get("spec", {}), "spec", errors)


def claim_spec(spec: Tree, path: str, errors: FieldErrors) -> None:
    """Check the spec of a claim or of its template."""
    _modes_and_classes(spec, path, errors, no_mode="at least 1 access mode is required")
    amount = spec.get("resources", {}).get("requests", {}).get("storage")
    if amount is None:
        errors.required(f"{path}.resources[storage]")
    else:
        _storage(amount, f"{path}.resources[storage]", errors)


def claim_update(tree: Tree, old: Tree, errors: FieldErrors) -> None:
    """Check what may not change: all but more storage, and the volume's name while it is unset."""
    spec, before = dict(tree.get("spec", {})), dict(old.get("spec", {}))
    if not before.get("volumeName"):
        spec.pop("volumeName", None)
        before.pop("volumeName", None)
    wanted, had = _requested(spec), _requested(before)
    for one in (spec, before):
        one.pop("resources", None)
        one.pop("volumeAttributesClassName", None)
    if spec != before:
        errors.forbidden("spec", _CLAIM_FROZEN)
    named, was = (
        (each.get("metadata", {}).get("annotations") or {}).get(_CLASS) or spec.get("storageClassName")
        for each in (tree, old)
    )
    if named != was:
        errors.invalid(f"metadata.annotations[{_CLASS}]", named, "field is immutable")
    if wanted < had:
        errors.forbidden("spec.resources.requests.storage", "field can not be less than status.capacity")


def _requested(spec: Tree) -> int:
    return quantity.value(spec.get("resources", {}).get("requests", {}).get("storage", "0"))


def _modes_and_classes(spec: Tree, path: str, errors: FieldErrors, *, no_mode: str = "") -> None:
    errors.well_formed(
        spec, path, storageClassName=names.subdomain, volumeAttributesClassName=names.subdomain
    )
    errors.one_of(spec, "volumeMode", path, supported=_MODES)
    modes = spec.get("accessModes", ())
    if not modes:
        errors.required(f"{path}.accessModes", no_mode)
    for mode in modes:
        if mode not in _ACCESS_MODES:
            errors.unsupported(f"{path}.accessModes", mode, _ACCESS_MODES)
    if len(modes) > 1 and "ReadWriteOncePod" in modes:
        errors.forbidden(f"{path}.accessModes", "may not use ReadWriteOncePod with other access modes")


def _storage(amount: str, path: str, errors: FieldErrors) -> None:
    if quantity.parse(amount) <= 0:
        errors.invalid(path, amount, POSITIVE)
