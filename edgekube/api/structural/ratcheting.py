"""Helper functions for validation ratcheting (KEP-4008).

With ratcheting, an update may keep a value that has become invalid under a stricter schema, as long as the
update does not change that value.
"""

from collections.abc import Iterator
from typing import Any

from edgekube.api.structural.schema import LIST_TYPE, MAP_KEYS, Schema, field_schema
from edgekube.lib.distinct import flat_key

NEW: Any = object()
"""The placeholder for the old value if there is none."""


def is_unchanged(value: Any, old: Any) -> bool:
    """Return whether two values are equal as JSON. Unlike in Python, true does not equal 1."""
    return bool(value == old) and flat_key(value) == flat_key(old)


def old_field(old: Any, name: str) -> Any:
    """Return the value that a field had before the update, or the sentinel `NEW` if it had none."""
    return old.get(name, NEW) if isinstance(old, dict) else NEW


def with_old_items(items: list[Any], old: Any, *, schema: Schema) -> Iterator[tuple[Any, Any]]:
    """Yield each list item together with its old value, or with `NEW` if there is none.

    Args:
        items: The new list.
        old: The old list, or `NEW`.
        schema: The schema of the list. Items can be matched only if its list type is `map`.
    """
    if schema.get(LIST_TYPE) != "map" or not isinstance(old, list):
        return ((item, NEW) for item in items)

    def key_of(item: Any) -> bytes:
        return flat_key(
            [item.get(key) for key in schema.get(MAP_KEYS, ())] if isinstance(item, dict) else item
        )

    old_by_key = {key_of(item): item for item in old}
    return ((item, old_by_key.get(key_of(item), NEW)) for item in items)


def in_order_of(new: Any, old: Any, schema: Schema | None) -> Any:
    """Return `old` with its lists sorted into the order that they have in `new`.

    This applies only to lists whose `x-kubernetes-list-type` is `set` or `map`. A list is reordered only if
    both versions have the same items or keys.

    Args:
        new: The new value.
        old: The old value.
        schema: The schema of both values. With None, `old` is returned unchanged.
    """
    if schema is None or new == old:
        return old
    if isinstance(new, dict) and isinstance(old, dict):
        return {
            name: in_order_of(new.get(name), item, field_schema(schema, name)) for name, item in old.items()
        }
    if not isinstance(new, list) or not isinstance(old, list) or len(new) != len(old):
        return old
    if schema.get(LIST_TYPE) == "set":
        return new if sorted(map(flat_key, new)) == sorted(map(flat_key, old)) else old
    is_map = schema.get(LIST_TYPE) == "map"
    pairs = list(with_old_items(new, old, schema=schema) if is_map else zip(new, old, strict=True))
    if any(before is NEW for _, before in pairs):
        return old
    return [in_order_of(item, before, schema.get("items")) for item, before in pairs]
