"""Validates CSIDrivers, CSINodes and CSIStorageCapacities (pkg/apis/storage/validation)."""

from edgekube.api import names
from edgekube.api.field_errors import IMMUTABLE, NOT_NEGATIVE, FieldErrors, repeated
from edgekube.api.quantity import parse
from edgekube.api.validation.common.drivers import driver_name
from edgekube.api.validation.common.label_selector import label_selector
from edgekube.lib.json_types import JsonObject

_GROUP_POLICIES = ("File", "None", "ReadWriteOnceWithFSType")
_MODES = ("Ephemeral", "Persistent")
_NODE_ID_LENGTH = 256
_MIN_TOKEN_SECONDS = 600
_MAX_TOKEN_SECONDS = 1 << 32
_MIN_PERIOD_SECONDS = 10


def csi_driver(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a CSIDriver."""
    driver_name(tree["metadata"].get("name", ""), "metadata.name", errors)
    spec = tree.get("spec", {})
    for index, mode in enumerate(spec.get("volumeLifecycleModes", ())):
        if mode not in _MODES:
            errors.unsupported(f"spec.volumeLifecycleModes[{index}]", mode, _MODES)
    errors.one_of(spec, "fsGroupPolicy", "spec", supported=_GROUP_POLICIES)
    seen: set[str] = set()
    for index, request in enumerate(spec.get("tokenRequests", ())):
        path = f"spec.tokenRequests[{index}]"
        audience = request.get("audience", "")
        errors.not_repeated(f"{path}.audience", audience, seen=seen)
        seconds = request.get("expirationSeconds")
        if seconds is not None and seconds < _MIN_TOKEN_SECONDS:
            errors.invalid(
                f"{path}.expirationSeconds", seconds, "may not specify a duration less than 10 minutes"
            )
        elif seconds is not None and seconds > _MAX_TOKEN_SECONDS:
            errors.invalid(
                f"{path}.expirationSeconds", seconds, "may not specify a duration larger than 2^32 seconds"
            )
    period = spec.get("nodeAllocatableUpdatePeriodSeconds")
    if period is not None and period < _MIN_PERIOD_SECONDS:
        errors.invalid(
            "spec.nodeAllocatableUpdatePeriodSeconds", period, "must be greater than or equal to 10 seconds"
        )


def csi_driver_update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change a CSIDriver's attachRequired or volumeLifecycleModes.

    Args:
        tree: The updated CSIDriver.
        old: The stored CSIDriver.
    """
    spec = tree.get("spec", {})
    before = old.get("spec", {})
    for field in ("attachRequired", "volumeLifecycleModes"):
        errors.unchanged(spec, before, field, "spec")


def csi_node(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate the drivers of a CSINode."""
    seen: set[str] = set()
    for index, driver in enumerate(tree.get("spec", {}).get("drivers", ())):
        path = f"spec.drivers[{index}]"
        name = driver.get("name", "")
        driver_name(name, f"{path}.name", errors)
        errors.not_repeated(f"{path}.name", name, seen=seen)
        _node_driver(driver, path, errors)


def csi_node_update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update changes only the `allocatable` field of a CSINode's existing drivers.

    Args:
        tree: The updated CSINode.
        old: The stored CSINode.
    """
    before = {driver.get("name"): driver for driver in old.get("spec", {}).get("drivers", ())}
    for index, driver in enumerate(tree.get("spec", {}).get("drivers", ())):
        old_driver = before.get(driver.get("name"))
        if old_driver is not None and _immutable_fields(old_driver) != _immutable_fields(driver):
            errors.invalid(f"spec.drivers[{index}]", driver, IMMUTABLE)


def _immutable_fields(driver: JsonObject) -> JsonObject:
    return {name: value for name, value in driver.items() if name != "allocatable"}


def _node_driver(driver: JsonObject, path: str, errors: FieldErrors) -> None:
    node = driver.get("nodeID", "")
    if not node:
        errors.required(f"{path}.nodeID")
    elif len(node) > _NODE_ID_LENGTH:
        errors.invalid(f"{path}.nodeID", node, f"must be {_NODE_ID_LENGTH} characters or less")
    errors.at_least(driver.get("allocatable", {}), "count", f"{path}.allocatable")
    keys = driver.get("topologyKeys", ())
    duplicates = repeated(keys)
    for index, key in enumerate(keys):
        if index in duplicates:
            errors.duplicate(f"{path}.topologyKeys", key)
        errors.each(f"{path}.topologyKeys", key, names.qualified(key))


def csi_storage_capacity(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a CSIStorageCapacity."""
    name = tree.get("storageClassName", "")
    errors.each("storageClassName", name, names.subdomain(name))
    if "nodeTopology" in tree:
        label_selector(tree["nodeTopology"], "nodeTopology", errors)
    if parse(tree.get("capacity", "0")) < 0:
        errors.invalid("capacity", tree["capacity"], NOT_NEGATIVE)


def csi_storage_capacity_update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change a CSIStorageCapacity's topology or storage class.

    Args:
        tree: The updated CSIStorageCapacity.
        old: The stored CSIStorageCapacity.
    """
    for field in ("nodeTopology", "storageClassName"):
        errors.unchanged(tree, old, field, "")
