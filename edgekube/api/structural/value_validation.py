"""Validates values against a structural schema (kube-openapi validation, apiextensions)."""

import math
from collections.abc import Mapping
from typing import Any

import msgspec

from edgekube.api import names
from edgekube.api.field_errors import FieldErrors, join
from edgekube.api.structural.formats import CHECKS
from edgekube.api.structural.numbers import is_int64
from edgekube.api.structural.ratcheting import NEW, is_unchanged, old_field, with_old_items
from edgekube.api.structural.schema import (
    EMBEDDED,
    INT_OR_STRING,
    LIST_TYPE,
    MAP_KEYS,
    Schema,
    field_schema,
)
from edgekube.lib.distinct import flat_key
from edgekube.lib.regex.search import matches
from edgekube.lib.work_budget import BudgetExceeded, WorkBudget

CPU_SECONDS = 5.0
"""The limit for one object. It leaves a small board enough time for an object of the maximum size."""
STEPS_PER_VALUE = 4
_TYPES: Mapping[str, type | tuple[type, ...]] = {
    "object": dict,
    "array": list,
    "string": str,
    "boolean": bool,
    "number": (int, float),
    "integer": int,
}


def validate(value: Any, schema: Schema, path: str, errors: FieldErrors, *, old: Any = NEW) -> None:
    """Add an error for each part of a value that violates its schema.

    Args:
        value: The JSON value to validate.
        schema: The structural schema of the value.
        path: The field path of the value, or "" for the root.
        errors: Collects the errors.
        old: The value before an update. Parts that have not changed are not validated.
    """
    try:
        _validate(value, schema, path, errors, old=old, budget=WorkBudget(seconds=CPU_SECONDS))
    except BudgetExceeded as error:
        errors.forbidden(path, f"the validation was stopped, because {error}. Use fewer or shorter values")


def _validate(
    value: Any, schema: Schema, path: str, errors: FieldErrors, *, old: Any = NEW, budget: WorkBudget
) -> None:
    if errors.is_full or (old is not NEW and is_unchanged(value, old)):
        return
    budget.spend(STEPS_PER_VALUE + len(schema.get("enum") or ()) + len(schema.get("required") or ()))
    if value is None:
        if not (schema.get("nullable") or not schema.get("type")):
            _mistyped(value, schema["type"], path, errors)
        return
    if not _type_fits(value, schema, path, errors):
        return
    if "enum" in schema and not any(_same(value, one) for one in schema["enum"]):
        supported = [
            one if isinstance(one, str) else msgspec.json.encode(one).decode() for one in schema["enum"]
        ]
        errors.unsupported(path, value, supported)
    _by_type(value, schema, path, errors, old=old, budget=budget)
    _composed(value, schema, path, errors, budget=budget)


def _by_type(
    value: Any, schema: Schema, path: str, errors: FieldErrors, *, old: Any, budget: WorkBudget
) -> None:
    match value:
        case str():
            _string(value, schema, path, errors, budget=budget)
        case dict():
            _object(value, schema, path, errors, old=old, budget=budget)
        case list():
            _array(value, schema, path, errors, old=old, budget=budget)
        case int() | float() if not isinstance(value, bool):
            _number(value, schema, path, errors)


def _type_fits(value: Any, schema: Schema, path: str, errors: FieldErrors) -> bool:
    if schema.get(INT_OR_STRING):
        if isinstance(value, (int, str)) and not isinstance(value, bool):
            return True
        _mistyped(value, "integer,string", path, errors)
        return False
    expected_type = schema.get("type")
    if not expected_type:
        return True
    # An unknown type is rejected by the schema check, which still validates its default value here.
    fits = isinstance(value, _TYPES.get(expected_type, object)) and (
        expected_type == "boolean" or not isinstance(value, bool)
    )
    if expected_type == "integer" and isinstance(value, float):
        fits = is_int64(value)
    if not fits:
        _mistyped(value, expected_type, path, errors)
    return fits


def _mistyped(value: Any, expected_type: str, path: str, errors: FieldErrors) -> None:
    name = type_name(value)
    errors.mistyped(path, name, f'{path} in body must be of type {expected_type}: "{name}"')


def type_name(value: Any) -> str:
    """Return the OpenAPI name of a value's JSON type."""
    if value is None:
        return "null"
    if isinstance(value, bool):
        return "boolean"
    if isinstance(value, float):
        return "number"
    return next(name for name, kind in _TYPES.items() if isinstance(value, kind) and name != "number")


def _same(left: Any, right: Any) -> bool:
    numbers = (int, float)
    alike = type(left) is type(right) or (type(left) in numbers and type(right) in numbers)
    return alike and bool(left == right)


def _matching(value: str, pattern: str, path: str, errors: FieldErrors, *, budget: WorkBudget) -> None:
    try:
        if not matches(value, pattern, budget=budget):
            errors.invalid(path, value, f"{path} in body should match '{pattern}'")
    except ValueError as error:
        errors.invalid(path, value, f"{path} in body should match '{pattern}': {error}")


def _string(value: str, schema: Schema, path: str, errors: FieldErrors, *, budget: WorkBudget) -> None:
    if len(value) > schema.get("maxLength", len(value)):
        errors.too_long(path, schema["maxLength"])
    if len(value) < schema.get("minLength", 0):
        errors.invalid(path, value, f"{path} in body should be at least {schema['minLength']} chars long")
    if pattern := schema.get("pattern"):
        _matching(value, pattern, path, errors, budget=budget)
    check = CHECKS.get(schema.get("format", "")) if not schema.get(INT_OR_STRING) else None
    if check is not None and not check(value):
        errors.mistyped(path, value, f'{path} in body must be of type {schema["format"]}: "{value}"')


def _number(value: float, schema: Schema, path: str, errors: FieldErrors) -> None:
    maximum = schema.get("maximum")
    minimum = schema.get("minimum")
    step = schema.get("multipleOf")
    if maximum is not None:
        strict = bool(schema.get("exclusiveMaximum"))
        if value > maximum or (strict and value == maximum):
            comparison = "less than" if strict else "less than or equal to"
            errors.invalid(path, value, f"{path} in body should be {comparison} {_format_number(maximum)}")
    if minimum is not None:
        strict = bool(schema.get("exclusiveMinimum"))
        if value < minimum or (strict and value == minimum):
            comparison = "greater than" if strict else "greater than or equal to"
            errors.invalid(path, value, f"{path} in body should be {comparison} {_format_number(minimum)}")
    if step and not _multiple(value, step):
        errors.invalid(path, value, f"{path} in body should be a multiple of {_format_number(step)}")


def _multiple(value: float, step: float) -> bool:
    """Return whether a value is a multiple of `step`. An infinite value never is."""
    if isinstance(value, int) and isinstance(step, int):
        return value % step == 0
    try:
        quotient = value / step
    except OverflowError:
        return False
    return math.isfinite(quotient) and abs(quotient - round(quotient)) <= 1e-9


def _format_number(number: float) -> str:
    return str(int(number)) if isinstance(number, float) and number.is_integer() else str(number)


def _array(
    value: list[Any], schema: Schema, path: str, errors: FieldErrors, *, old: Any, budget: WorkBudget
) -> None:
    if len(value) > schema.get("maxItems", len(value)):
        errors.too_many(path, len(value), schema["maxItems"])
        return
    if len(value) < schema.get("minItems", 0):
        errors.invalid(path, len(value), f"{path} in body should have at least {schema['minItems']} items")
    items = schema.get("items")
    if isinstance(items, dict):
        for number, (item, before) in enumerate(with_old_items(value, old, schema=schema)):
            _validate(item, items, f"{path}[{number}]", errors, old=before, budget=budget)
    # A list that had duplicates before it became a set or a map may keep them.
    _unique(old if isinstance(old, list) else [], schema, path, duplicates := FieldErrors())
    if not duplicates.causes:
        _unique(value, schema, path, errors)


def _unique(value: list[Any], schema: Schema, path: str, errors: FieldErrors) -> None:
    kind = schema.get(LIST_TYPE)
    if kind not in {"set", "map"}:
        return
    seen: set[bytes] = set()
    defaults = {
        n: p["default"]
        for n, p in ((schema.get("items") or {}).get("properties") or {}).items()
        if "default" in p
    }
    for number, item in enumerate(value):
        identity = item
        if kind == "map":
            if not isinstance(item, dict):
                continue
            identity = {key: item.get(key, defaults.get(key)) for key in schema.get(MAP_KEYS, ())}
        key = flat_key(identity)
        if key in seen:
            errors.duplicate(f"{path}[{number}]", identity)
        seen.add(key)


def _object(
    value: dict[str, Any], schema: Schema, path: str, errors: FieldErrors, *, old: Any, budget: WorkBudget
) -> None:
    for name in schema.get("required") or ():
        if name not in value:
            errors.required(join(path, name))
    if len(value) > schema.get("maxProperties", len(value)):
        errors.too_many(path, len(value), schema["maxProperties"])
        return
    if len(value) < schema.get("minProperties", 0):
        text = f"{path} in body should have at least {schema['minProperties']} properties"
        errors.invalid(path, len(value), text)
    if schema.get(EMBEDDED):
        _embedded(value, path, errors)
    known = schema.get("properties") or {}
    for name, item in value.items():
        inner = field_schema(schema, name)
        if inner is None:
            continue
        where = join(path, name) if name in known else f"{path}.{name}"
        _validate(item, inner, where, errors, old=old_field(old, name), budget=budget)


def _embedded(value: dict[str, Any], path: str, errors: FieldErrors) -> None:
    for field in ("apiVersion", "kind"):
        if not value.get(field):
            errors.required(join(path, field))
    metadata = value.get("metadata")
    if isinstance(metadata, dict) and isinstance(name := metadata.get("name"), str):
        errors.each(join(path, "metadata.name"), name, names.path_segment(name))


def _composed(value: Any, schema: Schema, path: str, errors: FieldErrors, *, budget: WorkBudget) -> None:
    if not any(keyword in schema for keyword in ("allOf", "anyOf", "oneOf", "not")):
        return
    for inner in schema.get("allOf") or ():
        _validate(value, inner, path, errors, budget=budget)
    if schema.get("anyOf") and not any(_passes(value, inner, budget=budget) for inner in schema["anyOf"]):
        errors.invalid(path, _value_for_message(value), f'"{path}" must validate at least one schema (anyOf)')
    if schema.get("oneOf"):
        valid_count = sum(_passes(value, inner, budget=budget) for inner in schema["oneOf"])
        if valid_count != 1:
            found = f"Found {valid_count} valid alternatives" if valid_count else "Found none valid"
            text = f'"{path}" must validate one and only one schema (oneOf). {found}'
            errors.invalid(path, _value_for_message(value), text)
    if "not" in schema and _passes(value, schema["not"], budget=budget):
        errors.invalid(path, _value_for_message(value), f'"{path}" must not validate the schema (not)')


def _passes(value: Any, schema: Schema, *, budget: WorkBudget) -> bool:
    trial = FieldErrors()
    _validate(value, schema, "", trial, budget=budget)
    return not trial.causes


def _value_for_message(value: Any) -> Any:
    return "" if isinstance(value, (dict, list)) else value
