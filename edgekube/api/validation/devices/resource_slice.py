"""Validates ResourceSlices and DeviceTaintRules (pkg/apis/resource/validation)."""

import re
from itertools import permutations

from edgekube.api import names
from edgekube.api.cel.functions import FUNCTIONS
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.devices.claims import (
    MAX_ITEMS,
    MAX_TAINTS,
    driver_name,
    exactly_one,
    list_items,
    named_items,
)
from edgekube.lib.json_types import JsonObject

MAX_DEVICES = 128
MAX_COUNTER_SETS = 8
MAX_VALUE_BYTES = 64
_NODE_SELECTION_FIELDS = ("nodeName", "nodeSelector", "allNodes")
_NAME = re.compile(r"([-a-zA-Z0-9.]{1,63}/)?[A-Za-z_][A-Za-z0-9_]{0,31}")


def resource_slice(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a ResourceSlice."""
    spec = tree.get("spec", {})
    driver_name(spec, "spec", errors)
    pool = spec.get("pool", {})
    if errors.check_present(pool, "name", "spec.pool"):
        for part in pool["name"].split("/", MAX_ITEMS):
            errors.each("spec.pool.name", part, names.subdomain(part))
    errors.at_least(pool, "generation", "spec.pool")
    errors.at_least(pool, "resourceSliceCount", "spec.pool", least=1)
    _node_selection(spec, "spec", errors, fields=(*_NODE_SELECTION_FIELDS, "perDeviceNodeSelection"))
    named_items(spec, "spec.sharedCounters", errors, limit=MAX_COUNTER_SETS)
    for item_path, device in named_items(spec, "spec.devices", errors, limit=MAX_DEVICES):
        _attributes(device, item_path, errors)
        _binding_conditions(device, item_path, errors)
        for nested_path, taint in list_items(device, f"{item_path}.taints", errors, limit=MAX_TAINTS):
            _taint(taint, nested_path, errors)
        for nested_path, use in list_items(
            device, f"{item_path}.consumesCounters", errors, limit=MAX_COUNTER_SETS
        ):
            errors.check_present(use, "counterSet", nested_path)
        if spec.get("perDeviceNodeSelection"):
            _node_selection(device, item_path, errors, fields=_NODE_SELECTION_FIELDS)
        elif any(map(device.get, _NODE_SELECTION_FIELDS)):
            message = (
                "`nodeName`, `nodeSelector` and `allNodes` can only be set if "
                "`perDeviceNodeSelection` is set to true"
            )
            errors.invalid(item_path, None, f"{message} in the ResourceSlice spec")


def update(tree: JsonObject, old: JsonObject, errors: FieldErrors) -> None:
    """Check that an update does not change the driver, node or pool name of a ResourceSlice.

    Args:
        tree: The updated ResourceSlice.
        old: The stored ResourceSlice, before the update.
    """
    spec = tree.get("spec", {})
    before = old.get("spec", {})
    for name in ("driver", "nodeName"):
        errors.unchanged(spec, before, name, "spec")
    errors.unchanged(spec.get("pool", {}), before.get("pool", {}), "name", "spec.pool")


def taint_rule(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate the taint of a DeviceTaintRule."""
    _taint(tree.get("spec", {}).get("taint", {}), "spec.taint", errors)


def _node_selection(tree: JsonObject, path: str, errors: FieldErrors, *, fields: tuple[str, ...]) -> None:
    """Check that exactly one of `fields` selects the nodes that can access the devices."""
    exactly_one(tree, path, errors, fields=fields)
    errors.well_formed(tree, path, nodeName=names.subdomain)
    if "nodeSelector" in tree and len(terms := tree["nodeSelector"].get("nodeSelectorTerms", [])) != 1:
        errors.invalid(
            f"{path}.nodeSelector.nodeSelectorTerms", terms, "must have exactly one node selector term"
        )


def _binding_conditions(device: JsonObject, path: str, errors: FieldErrors) -> None:
    for field, other in permutations(("bindingConditions", "bindingFailureConditions")):
        if other in device and field not in device:
            errors.invalid(f"{path}.{field}", None, f"{field} are required to use {other}")
        for item_path, kind in list_items(device, f"{path}.{field}", errors):
            errors.each(item_path, kind, names.qualified(kind))


def _attributes(device: JsonObject, path: str, errors: FieldErrors) -> None:
    if (count := len(device.get("attributes", ())) + len(device.get("capacity", ()))) > MAX_ITEMS:
        errors.invalid(
            path, count, f"the total number of attributes and capacities must not exceed {MAX_ITEMS}"
        )
        return
    for field in ("attributes", "capacity"):
        for name in device.get(field, ()):
            if not _NAME.fullmatch(name):
                errors.invalid(
                    f"{path}.{field}[{name}]", name, "must be a C identifier, with or without a domain"
                )
    for name, value in device.get("attributes", {}).items():
        field_path = f"{path}.attributes[{name}]"
        if len(value) != 1:
            errors.invalid(field_path, value, "exactly one value must be specified")
        elif len(value.get("string") or value.get("version") or "") > MAX_VALUE_BYTES:
            errors.too_long(f"{field_path}.{next(iter(value))}", MAX_VALUE_BYTES)
        elif "version" in value and not FUNCTIONS["isSemver"](value["version"]):
            errors.invalid(
                f"{field_path}.version",
                value["version"],
                "must be a string compatible with semver.org spec 2.0.0",
            )


def _taint(taint: JsonObject, path: str, errors: FieldErrors) -> None:
    errors.each(f"{path}.key", taint.get("key", ""), names.qualified(taint.get("key", "")))
    errors.each(f"{path}.value", taint.get("value", ""), names.label_value(taint.get("value", "")))
    errors.one_of(taint, "effect", path, supported=("NoExecute", "NoSchedule", "None"))
