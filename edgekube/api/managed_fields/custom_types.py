"""Checks the configuration of a server-side apply against the types in a custom resource's schema."""

from typing import Any

from edgekube.api.managed_fields.compare import SchemaMismatch
from edgekube.api.structural.schema import EMBEDDED, IDENTITY, LIST_TYPE, PRESERVE, Schema, field_schema
from edgekube.api.structural.value_validation import type_name

_NUMERIC = frozenset({"integer", "number"})


def check_types(value: Any, schema: Schema, *, path: str = "", preserves: bool = False) -> None:
    """Raise SchemaMismatch for an undeclared field or a wrong type, also inside atomic values.

    Args:
        preserves: Whether an enclosing value allows unknown fields.
    """
    expected = schema.get("type")
    if value is None or expected is None:
        return
    found = type_name(value)
    if found != expected and not {found, expected} <= _NUMERIC:
        raise SchemaMismatch(f"{path}: expected {expected}, got {found}")
    preserves = preserves or bool(schema.get(PRESERVE))
    if isinstance(value, dict):
        _check_fields(value, schema, path=path, preserves=preserves)
    elif isinstance(value, list):
        if schema.get(LIST_TYPE) == "set" and None in value:
            raise SchemaMismatch(f"{path}: a set cannot contain null")
        for index, item in enumerate(value):
            check_types(item, schema.get("items") or {}, path=f"{path}[{index}]", preserves=preserves)


def _check_fields(value: dict[str, Any], schema: Schema, *, path: str, preserves: bool) -> None:
    for name, item in value.items():
        if name in IDENTITY and (not path or schema.get(EMBEDDED)):
            continue
        inner = field_schema(schema, name)
        if inner is not None:
            check_types(item, inner, path=f"{path}.{name}", preserves=preserves)
        elif schema.get("properties") and not preserves:
            raise SchemaMismatch(f"{path}.{name}: field not declared in schema")
