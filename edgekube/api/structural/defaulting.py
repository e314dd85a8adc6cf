"""Applies the default values of a structural schema to custom resources. This is idempotent."""

from copy import deepcopy
from typing import Any

from edgekube.api.structural.schema import Schema, field_schema


def fill(value: Any, schema: Schema) -> None:
    """Set each missing field that has a default value, in place.

    A null counts as missing unless the field is nullable.
    """
    if isinstance(value, dict):
        _drop_invalid_nulls(value, schema)
        for name, inner in (schema.get("properties") or {}).items():
            if name not in value and "default" in inner:
                value[name] = deepcopy(inner["default"])
        for name, item in value.items():
            inner = field_schema(schema, name)
            if inner:
                fill(item, inner)
    elif isinstance(value, list):
        items = schema.get("items")
        if isinstance(items, dict):
            for item in value:
                fill(item, items)


def _drop_invalid_nulls(value: dict[str, Any], schema: Schema) -> None:
    for name in [name for name, item in value.items() if item is None]:
        inner = (schema.get("properties") or {}).get(name)
        if inner is not None and not inner.get("nullable"):
            del value[name]
