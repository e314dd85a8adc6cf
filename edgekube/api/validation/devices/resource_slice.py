"""Validates ResourceSlices and DeviceTaintRules (pkg/apis/resource/validation)."""

from decimal import Decimal
from fractions import Fraction
from typing import Any

from edgekube.api import names, quantity
from edgekube.api.cel.functions import FUNCTIONS
from edgekube.api.field_errors import FieldErrors
from edgekube.api.validation.common.placement import node_selector
from edgekube.api.validation.devices.claims import (
    MAX_ITEMS,
    MAX_TAINTS,
    attribute_name,
    binding_conditions,
    driver_name,
    exactly_one,
    list_items,
    named_items,
    pool_name,
)
from edgekube.lib.json_types import JsonObject

MAX_DEVICES = 128
MAX_COUNTER_SETS = 8
MAX_VALUE_BYTES = 64
MAX_VALID_VALUES = 10
_NODE_SELECTION_FIELDS = ("nodeName", "nodeSelector", "allNodes")


def resource_slice(tree: JsonObject, errors: FieldErrors) -> None:
    """Validate a ResourceSlice."""
    spec = tree.get("spec", {})
    driver_name(spec, "spec", errors)
    pool = spec.get("pool", {})
    errors.present_and_well_formed(pool, "spec.pool", name=pool_name)
    errors.at_least(pool, "generation", "spec.pool")
    errors.at_least(pool, "resourceSliceCount", "spec.pool", least=1)
    _node_selection(spec, "spec", errors, fields=(*_NODE_SELECTION_FIELDS, "perDeviceNodeSelection"))
    for item_path, counter_set in named_items(spec, "spec.sharedCounters", errors, limit=MAX_COUNTER_SETS):
        _counters(counter_set, item_path, errors)
    for item_path, device in named_items(spec, "spec.devices", errors, limit=MAX_DEVICES):
        _attributes(device, item_path, errors)
        binding_conditions(device, item_path, errors)
        for nested_path, taint in list_items(device, f"{item_path}.taints", errors, limit=MAX_TAINTS):
            _taint(taint, nested_path, errors)
        for nested_path, use in list_items(
            device, f"{item_path}.consumesCounters", errors, limit=MAX_COUNTER_SETS
        ):
            errors.present_and_well_formed(use, nested_path, counterSet=names.label)
            _counters(use, nested_path, errors)
        if spec.get("perDeviceNodeSelection"):
            _node_selection(device, item_path, errors, fields=_NODE_SELECTION_FIELDS)
        elif device.keys() & _NODE_SELECTION_FIELDS:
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
    """Validate the taint and the selector of a DeviceTaintRule."""
    spec = tree.get("spec", {})
    _taint(spec.get("taint", {}), "spec.taint", errors)
    selector = spec.get("deviceSelector", {})
    errors.well_formed_if_present(selector, "spec.deviceSelector", pool=pool_name, device=names.label)
    if "driver" in selector:
        driver_name(selector, "spec.deviceSelector", errors)


def _node_selection(tree: JsonObject, path: str, errors: FieldErrors, *, fields: tuple[str, ...]) -> None:
    """Check that exactly one of `fields` selects the nodes that can access the devices."""
    exactly_one(tree, path, errors, fields=fields)
    errors.well_formed(tree, path, nodeName=names.subdomain)
    if "nodeSelector" in tree:
        node_selector(tree["nodeSelector"], f"{path}.nodeSelector", errors)
    if "nodeSelector" in tree and len(terms := tree["nodeSelector"].get("nodeSelectorTerms", [])) != 1:
        errors.invalid(
            f"{path}.nodeSelector.nodeSelectorTerms", terms, "must have exactly one node selector term"
        )


def _attributes(device: JsonObject, path: str, errors: FieldErrors) -> None:
    if (count := len(device.get("attributes", ())) + len(device.get("capacity", ()))) > MAX_ITEMS:
        errors.invalid(
            path, count, f"the total number of attributes and capacities must not exceed {MAX_ITEMS}"
        )
        return
    for field in ("attributes", "capacity"):
        for name in device.get(field, ()):
            errors.each(f"{path}.{field}[{name}]", name, attribute_name(name))
    _request_policies(device, path, errors)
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


def _counters(holder: JsonObject, path: str, errors: FieldErrors) -> None:
    counters = holder.get("counters", {})
    errors.check_present(holder, "counters", path)
    errors.at_most_items(f"{path}.counters", counters, limit=MAX_ITEMS)
    for name in counters:
        errors.each(f"{path}.counters[{name}]", name, names.label(name))


def _request_policies(device: JsonObject, path: str, errors: FieldErrors) -> None:
    for name, capacity in device.get("capacity", {}).items():
        policy_path = f"{path}.capacity[{name}].requestPolicy"
        if "requestPolicy" in capacity and not device.get("allowMultipleAllocations"):
            errors.forbidden(policy_path, "allowMultipleAllocations must be true")
        elif "requestPolicy" in capacity:
            _request_policy(capacity["requestPolicy"], quantity.parse(capacity["value"]), policy_path, errors)


def _request_policy(policy: JsonObject, capacity: Decimal, path: str, errors: FieldErrors) -> None:
    """Validate the amounts of a shared device's capacity that a claim may request (KEP-5075)."""
    kinds = sorted(policy.keys() - {"default"})
    if len(kinds) > 1:
        errors.forbidden(path, 'cannot specify "validValues" and "validRange" at the same time')
    elif kinds and errors.check_present(policy, "default", path):
        (kind,) = kinds
        rule = _valid_values if kind == "validValues" else _valid_range
        rules = rule(policy[kind], quantity.parse(policy["default"]), capacity)
        errors.each(
            f"{path}.{kind}", policy[kind], [message for message, holds in rules.items() if not holds]
        )


def _valid_values(texts: Any, default: Decimal, capacity: Decimal) -> dict[str, bool]:
    values = [quantity.parse(text) for text in texts]
    return {
        f"must have at most {MAX_VALID_VALUES} items": len(values) <= MAX_VALID_VALUES,
        "must be unique and sorted in ascending order": values == sorted(set(values)),
        "must not be larger than the capacity": max(values) <= capacity,
        "must include the default": default in values,
    }


def _valid_range(texts: Any, default: Decimal, capacity: Decimal) -> dict[str, bool]:
    bounds = {name: quantity.parse(text) for name, text in texts.items()}
    low = bounds["min"]
    high = bounds.get("max", default)
    rules = {
        "must include the default": low <= default <= high,
        "must not be larger than the capacity": bounds.get("max", low) <= capacity,
    }
    if (step := bounds.get("step")) is not None:
        rules["step must be positive, and one step must fit into the capacity"] = 0 < step <= capacity - low
        rules["default and max must be a whole number of steps above min"] = step <= 0 or all(
            Fraction(each - low) % Fraction(step) == 0 for each in (default, high)
        )
    return rules
