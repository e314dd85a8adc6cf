"""Compares objects field by field for managed fields tracking.

This corresponds to the `typed` package of structured-merge-diff.
"""

from collections.abc import Iterator
from typing import Any

import msgspec

from edgekube.api.managed_fields.field_schema import FieldSchema, Ownership
from edgekube.api.managed_fields.field_sets import SELF, Fields, Path, paths
from edgekube.lib.errors import EdgekubeError


class SchemaMismatch(EdgekubeError):
    """An object does not match its schema. The message names the field."""


def fields_of(value: Any, field_schema: FieldSchema, *, strict: bool = False, path: str = "") -> Fields:
    """Return the fields nested in a value as a FieldsV1 set, which is empty if there are none.

    Args:
        value: An object as JSON, or a part of it.
        field_schema: Describes which parts of the object can have separate field managers.
        strict: Whether undeclared fields and invalid list items are errors. If False, they are skipped.
        path: The field path of `value`, for error messages.

    Raises:
        SchemaMismatch: `strict` is set and the object does not match the schema.
    """
    fields: Fields = {}
    if isinstance(value, dict) and field_schema.maps:
        is_map = field_schema.form is Ownership.MAP
        children = field_schema.children
        for name, item in value.items():
            child = children[name]
            if child is None:
                if strict:
                    raise SchemaMismatch(f"{path}.{name}: field not declared in schema")
                continue
            if child.form is Ownership.WHOLE:
                # Handle leaves without recursion, because most fields are leaves and every write runs this
                # code.
                fields["f:" + name] = {}
                continue
            inner = fields_of(item, child, strict=strict, path=f"{path}.{name}" if strict else "")
            # A map key is itself a member of the set. A struct field is present only through its children.
            fields["f:" + name] = {SELF: {}, **inner} if inner and is_map else inner
    elif isinstance(value, list) and field_schema.lists:
        for element, item, child in items_of(value, field_schema, path=path, strict=strict):
            inner = {}
            if child is not None:
                inner = fields_of(item, child, strict=strict, path=f"{path}[{element}]" if strict else "")
            fields[element] = {SELF: {}, **inner} if inner else {}
    return fields


def items_of(
    value: list[Any], field_schema: FieldSchema, *, path: str = "", strict: bool = False
) -> Iterator[tuple[str, Any, FieldSchema | None]]:
    """Yield the FieldsV1 key, the value and the schema of each item of a list.

    Args:
        value: A list whose `listType` is `map` or `set`.
        field_schema: Describes how the items of the list are identified.
        path: The field path of the list, for error messages.
        strict: Whether duplicate items and items without a key are errors. If False, they are skipped.

    Raises:
        SchemaMismatch: `strict` is set and the list has such an item.
    """
    child = field_schema.item() if field_schema.item is not None else None
    seen = set()
    for item in value:
        element = field_schema.element(item)
        if element is None or element in seen:
            if strict:
                raise SchemaMismatch(
                    f"{path}: {'duplicate entries' if element else 'associative list has a keyless item'}"
                )
            continue
        seen.add(element)
        yield element, item, child


class FieldChanges(msgspec.Struct):
    """The difference between two versions of an object. `changed` includes added fields."""

    changed: Fields = msgspec.field(default_factory=dict)
    removed: Fields = msgspec.field(default_factory=dict)

    def __bool__(self) -> bool:
        return bool(self.changed or self.removed)


def unchanged_paths(config: dict[str, Any], live: dict[str, Any], field_schema: FieldSchema) -> set[Path]:
    """Return the field paths whose values are equal in `config` and in the stored object.

    Args:
        config: A partial object, such as an applied manifest.
        live: The stored object.
        field_schema: Describes which parts of the object can have separate field managers.
    """
    fields = fields_of(config, field_schema)
    different = set(paths(compare(live, config, field_schema).changed))
    return {path for path in paths(fields) if path not in different}


def compare(old: Any, new: Any, field_schema: FieldSchema) -> FieldChanges:
    """Return the fields that were added, changed or removed between `old` and `new`.

    Both must be maps, or both must be lists whose items can have different field managers.

    Args:
        field_schema: Describes which parts of the object can have separate field managers.
    """
    change = FieldChanges()
    before = _children(old, field_schema, other=new)
    after = _children(new, field_schema, other=old)
    for element, (item, child) in after.items():
        if element not in before:
            change.changed[element] = added_fields(item, child, field_schema)
        elif item != (previous := before[element][0]):
            if not _walkable(previous, child) or not _walkable(item, child):
                change.changed[element] = (
                    added_fields(item, child, field_schema) if _walkable(item, child) else {}
                )
                continue
            inner = compare(previous, item, child) if child is not None else FieldChanges()
            if inner.changed:
                change.changed[element] = inner.changed
            if inner.removed:
                change.removed[element] = inner.removed
    for element, (item, child) in before.items():
        if element not in after:
            inner_fields = fields_of(item, child, strict=False) if child is not None else {}
            change.removed[element] = {SELF: {}, **inner_fields} if inner_fields else {}
    return change


def added_fields(item: Any, child: FieldSchema | None, parent: FieldSchema) -> Fields:
    """Return the FieldsV1 set for a value that was newly added to an object.

    The set lists the fields inside the value. If there are any, it can also have the key ".", which stands
    for the value itself. That key is added if the value is a map, a map entry or a list item.

    Args:
        item: The new value.
        child: Describes which parts of `item` can have separate field managers. None if it has no such parts.
        parent: The `FieldSchema` of the map, struct or list that contains `item`.
    """
    inner = fields_of(item, child, strict=False) if child is not None else {}
    includes_self = parent.form is not Ownership.STRUCT or (child is not None and child.form is Ownership.MAP)
    return {SELF: {}, **inner} if inner and includes_self else inner


def _walkable(value: Any, field_schema: FieldSchema | None) -> bool:
    """Return whether separate field managers can own the parts of a value."""
    if field_schema is None:
        return False
    return (isinstance(value, dict) and field_schema.maps) or (isinstance(value, list) and field_schema.lists)


def _children(
    value: Any, field_schema: FieldSchema, *, other: Any
) -> dict[str, tuple[Any, FieldSchema | None]]:
    """Return the children of a map or list as {FieldsV1 key: (value, schema)}.

    `other` is the version of `value` that it is being compared with. A map entry that is equal in both is
    skipped.
    """
    if isinstance(value, dict):
        children = field_schema.children
        return {
            f"f:{name}": (item, child)
            for name, item in value.items()
            if (name not in other or item != other[name]) and (child := children[name]) is not None
        }
    return {element: (item, child) for element, item, child in items_of(value, field_schema)}
