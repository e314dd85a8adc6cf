"""Validation ratcheting (KEP-4008): what an update leaves unchanged need not pass a schema that became stricter."""

from collections.abc import Iterator
from typing import Any

import msgspec

from edgekube.api.structural.schema import LIST_TYPE, MAP_KEYS, Schema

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
