"""Validates StorageClasses and VolumeAttributesClasses.

The rules follow pkg/apis/storage/validation in Kubernetes.
"""

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors, repeated
from edgekube.lib.json_types import JsonObject

MAX_PARAMETERS = 512
PARAMETERS_SIZE = 256 * 1024


def storage_class(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a StorageClass."""
    provisioner(tree.get("provisioner", ""), "provisioner", errors)
    parameters(tree.get("parameters", {}), "parameters", errors)
    _choice(tree, "reclaimPolicy", ("Delete", "Retain"), errors=errors)
    _choice(tree, "volumeBindingMode", ("Immediate", "WaitForFirstConsumer"), errors=errors)
    for index in sorted(repeated(tree.get("allowedTopologies", ()))):
        errors.duplicate(f"allowedTopologies[{index}].matchLabelExpressions", "")
    for index, term in enumerate(tree.get("allowedTopologies", ())):
        seen: set[str] = set()
        errors.check_present(term, "matchLabelExpressions", f"allowedTopologies[{index}]")
        for number, requirement in enumerate(term.get("matchLabelExpressions", ())):
            path = f"allowedTopologies[{index}].matchLabelExpressions[{number}]"
            _topology(requirement, path, seen, errors=errors)


def storage_class_update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the immutable fields of a StorageClass.

    These are the parameters, the provisioner, the reclaim policy and the volume binding mode.

    Args:
        tree: The updated StorageClass.
        old: The stored StorageClass.
    """
    for field in ("parameters", "provisioner", "reclaimPolicy"):
        if tree.get(field) != old.get(field):
            errors.forbidden(field, f"updates to {field} are forbidden.")
    errors.unchanged(tree, old, "volumeBindingMode", "")


def volume_attributes_class(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a VolumeAttributesClass."""
    provisioner(tree.get("driverName", ""), "driverName", errors)
    if not tree.get("parameters"):
        errors.required("parameters", "must contain at least one key/value pair")
    parameters(tree.get("parameters", {}), "parameters", errors)


def volume_attributes_class_update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the driver or parameters of a VolumeAttributesClass.

    Args:
        tree: The updated VolumeAttributesClass.
        old: The stored VolumeAttributesClass.
    """
    for field in ("driverName", "parameters"):
        if tree.get(field) != old.get(field):
            errors.forbidden(field, f"updates to {field} are forbidden.")


def provisioner(name: str, path: str, errors: FieldErrors) -> None:
    """Check that the name of a provisioner is a non-empty qualified name.

    Args:
        path: The field path of the name, for error messages.
    """
    if name:
        errors.each(path, name, names.qualified(name.lower()))
    else:
        errors.required(path)


def parameters(entries: dict[str, str], path: str, errors: FieldErrors) -> None:
    """Validate the number, keys and total size of the parameters of a storage class.

    Args:
        path: The field path of the parameters, for error messages.
    """
    errors.at_most_items(path, entries, limit=MAX_PARAMETERS)
    for key in entries:
        if not key:
            errors.invalid(path, key, "field can not be empty.")
    if sum(len(key) + len(value) for key, value in entries.items()) > PARAMETERS_SIZE:
        errors.too_long(path, PARAMETERS_SIZE)


def _choice(tree: JsonObject, field: str, supported: tuple[str, ...], *, errors: FieldErrors) -> None:
    value = tree.get(field, "")
    if value not in supported:
        errors.unsupported(field, value, supported)


def _topology(requirement: JsonObject, path: str, seen: set[str], *, errors: FieldErrors) -> None:
    key = requirement.get("key", "")
    values = requirement.get("values", ())
    if not values:
        errors.required(f"{path}.values")
    errors.unique(f"{path}.values", values)
    errors.each(f"{path}.key", key, names.qualified(key))
    errors.not_repeated(f"{path}.key", key, seen=seen)
