"""Validation of PersistentVolumeClaims and of their templates."""

from edgekube.api import names, quantity
from edgekube.api.field_errors import NOT_NEGATIVE, FieldErrors
from edgekube.api.helpers.annotations import STORAGE_CLASS_ANNOTATION
from edgekube.api.validation.common import metadata
from edgekube.api.validation.common.label_selector import label_selector
from edgekube.lib.json_types import JsonObject

_ACCESS_MODES = ("ReadOnlyMany", "ReadWriteMany", "ReadWriteOnce", "ReadWriteOncePod")
_MODES = ("Block", "Filesystem")
_FROZEN = "spec is immutable after creation except resources.requests and volumeAttributesClassName for bound claims"
_RESIZE_STATES = (
    "ControllerResizeInProgress",
    "ControllerResizeInfeasible",
    "NodeResizeInProgress",
    "NodeResizeInfeasible",
    "NodeResizePending",
)


def claim(tree: JsonObject, errors: FieldErrors) -> None:
    """Check a PersistentVolumeClaim."""
    claim_spec(tree.get("spec", {}), "spec", errors)


def ephemeral(source: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check a pod's generic ephemeral volume."""
    if not errors.given(source, "volumeClaimTemplate", path):
        return
    template = source["volumeClaimTemplate"]
    here = f"{path}.volumeClaimTemplate"
    meta = template.get("metadata", {})
    metadata.labels(meta.get("labels", {}), f"{here}.metadata.labels", errors)
    metadata.annotations(meta.get("annotations", {}), f"{here}.metadata.annotations", errors)
    for name in sorted(meta.keys() - {"labels", "annotations"}):
        errors.forbidden(f"{here}.metadata.{name}", "cannot be set")
    claim_spec(template.get("spec", {}), f"{here}.spec", errors)


def claim_spec(spec: JsonObject, path: str, errors: FieldErrors) -> None:
    """Check the spec of a claim or of its template."""
    modes_and_classes(spec, path, errors, no_mode="at least 1 access mode is required")
    label_selector(spec.get("selector", {}), f"{path}.selector", errors)
    amount = spec.get("resources", {}).get("requests", {}).get("storage")
    if amount is None:
        errors.required(f"{path}.resources[storage]")
    else:
        storage(amount, f"{path}.resources[storage]", errors)
    sources = {name: spec[name] for name in ("dataSource", "dataSourceRef") if name in spec}
    for name, source in sources.items():
        errors.given(source, "name", f"{path}.{name}")
        if not source.get("apiGroup") and source["kind"] != "PersistentVolumeClaim":
            why = "must be 'PersistentVolumeClaim' when referencing the default apiGroup"
            errors.invalid(f"{path}.{name}", source["kind"], why)
    if len({(each.get("apiGroup", ""), each["kind"], each["name"]) for each in sources.values()}) > 1:
        errors.invalid(path, f"{path}.dataSource", "must match dataSourceRef")


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check what may not change: all but a volume and a class that were unset, and size and attributes once bound."""
    spec = tree.get("spec", {})
    before = old.get("spec", {})
    status = old.get("status", {})
    notes, had_notes = (each.get("metadata", {}).get("annotations") or {} for each in (tree, old))
    free = {name for name in ("volumeName", "storageClassName") if name not in before}
    if (
        STORAGE_CLASS_ANNOTATION in had_notes
        and spec.get("storageClassName") != had_notes[STORAGE_CLASS_ANNOTATION]
    ):
        free.discard("storageClassName")
    if status.get("phase") == "Bound":
        free.add("volumeAttributesClassName")
        spec = _without_size(spec)
        before = _without_size(before)
    if any(spec.get(name) != before.get(name) for name in (spec.keys() | before.keys()) - free):
        errors.forbidden("spec", _FROZEN)
    named, was = (
        each.get(STORAGE_CLASS_ANNOTATION) or spec.get("storageClassName") for each in (notes, had_notes)
    )
    if named != was:
        errors.invalid(f"metadata.annotations[{STORAGE_CLASS_ANNOTATION}]", named, "field is immutable")
    # An expansion that failed may be tried again with less (KEP-1790).
    wanted = _requested(tree)
    had = _requested(old)
    if wanted < had and wanted <= quantity.value(status.get("capacity", {}).get("storage", str(had))):
        errors.forbidden("spec.resources.requests.storage", "field can not be less than status.capacity")


def status(tree: JsonObject, _old: JsonObject, errors: FieldErrors) -> None:
    """Check a claim's status."""
    now = tree.get("status", {})
    for field in ("capacity", "allocatedResources"):
        for name, amount in now.get(field, {}).items():
            if quantity.parse(amount) < 0:
                errors.invalid(f"status.{field}[{name}]", amount, NOT_NEGATIVE)
    for field in ("allocatedResources", "allocatedResourceStatuses"):
        for name in now.get(field, ()):
            errors.each(f"status.{field}", name, names.qualified(name))
            if "/" not in name and name != "storage":
                errors.unsupported(f"status.{field}", name, ("storage",))
    for state in now.get("allocatedResourceStatuses", {}).values():
        if state not in _RESIZE_STATES:
            errors.unsupported("status.allocatedResourceStatuses", state, _RESIZE_STATES)


def _without_size(spec: JsonObject) -> JsonObject:
    resources = spec.get("resources", {})
    return {**spec, "resources": {**resources, "requests": {**resources.get("requests", {}), "storage": ""}}}


def _requested(tree: JsonObject) -> int:
    return quantity.value(tree.get("spec", {}).get("resources", {}).get("requests", {}).get("storage", "0"))


def modes_and_classes(spec: JsonObject, path: str, errors: FieldErrors, *, no_mode: str = "") -> None:
    """Check what claims and volumes both have."""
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


def storage(amount: str, path: str, errors: FieldErrors) -> None:
    """Check a size."""
    if quantity.parse(amount) <= 0:
        errors.invalid(path, amount, "must be greater than zero")
