"""Applies the default values of a structural schema to custom resources. This is idempotent."""

import math
from typing import Any

import msgspec

from edgekube.api.errors import RequestEntityTooLarge
from edgekube.api.structural.schema import Schema, field_schema
from edgekube.lib.work_budget import BudgetExceeded, WorkBudget

MAX_ADDED_BYTES = 1536 * 1024
"""The limit for the JSON that defaults add to an object. A default applies once for each item of a list."""
PROPERTIES_PER_STEP = 16


def fill(value: Any, schema: Schema) -> None:
    """Set each missing field that has a default value, in place.

    A null counts as missing unless the field is nullable.

    Raises:
        RequestEntityTooLarge: The defaults would add too much. Some of them have been set.
    """
    try:
        # There is no time limit, because all servers must get the same result for a stored object.
        _fill(value, schema, WorkBudget(seconds=math.inf, memory_bytes=MAX_ADDED_BYTES))
    except BudgetExceeded as error:
        raise RequestEntityTooLarge(
            f"cannot apply the schema's default values, because {error}. Use fewer list items or map entries"
        ) from error


def _fill(value: Any, schema: Schema, budget: WorkBudget) -> None:
    if isinstance(value, dict):
        properties = schema.get("properties") or {}
        budget.spend(1 + len(properties) // PROPERTIES_PER_STEP)
        for name, inner in properties.items():
            if name not in value and "default" in inner:
                budget.allocate(len(name))
                value[name] = _default_of(inner, budget)
        for name, item in value.items():
            if inner := field_schema(schema, name):
                value[name] = _filled(item, inner, budget)
    elif isinstance(value, list) and isinstance(items := schema.get("items"), dict):
        value[:] = [_filled(item, items, budget) for item in value]


def _filled(value: Any, schema: Schema, budget: WorkBudget) -> Any:
    if value is None and "default" in schema and not schema.get("nullable"):
        value = _default_of(schema, budget)
    _fill(value, schema, budget)
    return value


def _default_of(schema: Schema, budget: WorkBudget) -> Any:
    encoded = msgspec.json.encode(schema["default"])
    budget.allocate(len(encoded))
    return msgspec.json.decode(encoded)
