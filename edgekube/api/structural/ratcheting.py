"""Validation ratcheting (KEP-4008): what an update leaves unchanged need not pass a schema that became stricter."""

from collections.abc import Iterator
from typing import Any

import msgspec

from edgekube.api.structural.schema import LIST_TYPE, MAP_KEYS, Schema, field_schema

NEW: Any = object()
"""The old form of a value that has none."""


def is_unchanged(value: Any, old: Any) -> bool:
    """Tell whether two values are the same JSON; to Python, true equals 1."""
    return bool(value == old) and _canonical(value) == _canonical(old)


def old_field(old: Any, name: str) -> Any:
    """Return the old form of an object's field."""
    return old.get(name, NEW) if isinstance(old, dict) else NEW


def with_old_items(items: list[Any], old: Any, *, schema: Schema) -> Iterator[tuple[Any, Any]]:
    """Yield each item with its old form, which only the keys of a map list can find."""
    if schema.get(LIST_TYPE) != "map" or not isinstance(old, list):
        return ((item, NEW) for item in items)

    def key_of(item: Any) -> bytes:
        return _canonical(
            [item.get(key) for key in schema.get(MAP_KEYS, ())] if isinstance(item, dict) else item
        )

    known = {key_of(item): item for item in old}
    return ((item, known.get(key_of(item), NEW)) for item in items)


def _canonical(value: Any) -> bytes:
    return msgspec.json.encode(value, order="sorted")


def in_order_of(new: Any, old: Any, schema: Schema | None) -> Any:
    """Return `old` with its lists of type set and map in the order of `new`'s, where they have the same items or keys."""
    if schema is None or new == old:
        return old
    if isinstance(new, dict) and isinstance(old, dict):
        return {
            name: in_order_of(new.get(name), item, field_schema(schema, name)) for name, item in old.items()
        }
    if not isinstance(new, list) or not isinstance(old, list) or len(new) != len(old):
        return old
    if schema.get(LIST_TYPE) == "set":
        return new if sorted(map(_canonical, new)) == sorted(map(_canonical, old)) else old
    is_map = schema.get(LIST_TYPE) == "map"
    pairs = list(with_old_items(new, old, schema=schema) if is_map else zip(new, old, strict=True))
    if any(before is NEW for _, before in pairs):
        return old
    return [in_order_of(item, before, schema.get("items")) for item, before in pairs]
