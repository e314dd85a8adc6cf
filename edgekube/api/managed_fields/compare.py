"""Compares objects field by field for managed fields tracking.

This corresponds to the `typed` package of structured-merge-diff.
"""

from collections.abc import Container, Iterator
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
            if inner:
                fields["f:" + name] = inner if name in children else {SELF: {}, **inner}
            elif not (child.lists and item == []):
                fields["f:" + name] = {}
    elif isinstance(value, list) and field_schema.lists:
        for element, item, child in items_of(value, field_schema, path=path, strict=strict):
            where = f"{path}[{element}]" if strict else ""
            inner = fields_of(item, child, strict=strict, path=where) if child else {}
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

    def without(self, ignored: Container[str]) -> "FieldChanges":
        """Return the changes outside of some top-level FieldsV1 keys, such as `f:status`."""
        return FieldChanges(
            {key: inner for key, inner in self.changed.items() if key not in ignored},
            {key: inner for key, inner in self.removed.items() if key not in ignored},
        )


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
    return _compare(old, new, field_schema, is_custom=field_schema.is_custom)


def _compare(old: Any, new: Any, field_schema: FieldSchema, *, is_custom: bool) -> FieldChanges:
    change = FieldChanges()
    before = _children(old, field_schema, other=new)
    after = _children(new, field_schema, other=old)
    for element, (item, child) in after.items():
        previous = before[element][0] if element in before else None
        if element in before and item == previous:
            continue
        if element in before and child is not None and (pair := _granular_pair(previous, item, schema=child)):
            inner = _compare(*pair, child, is_custom=is_custom)
            if inner.changed:
                change.changed[element] = inner.changed
            if inner.removed:
                change.removed[element] = inner.removed
            continue
        change.changed[element] = (
            all_fields(item, child) if is_custom else added_fields(item, child, field_schema)
        )
        if replaced := all_fields(previous, child):
            change.removed[element] = replaced
    for element, (item, child) in before.items():
        if element not in after:
            change.removed[element] = all_fields(item, child)
    return change


def _granular_pair(old: Any, new: Any, *, schema: FieldSchema) -> tuple[Any, Any] | None:
    """Return two values if they are compared part by part. A null then counts as empty."""
    if old is None and new:
        old = type(new)()
    elif new is None and old:
        new = type(old)()
    return (old, new) if is_granular(old, schema) and is_granular(new, schema) else None


def all_fields(value: Any, field_schema: FieldSchema | None) -> Fields:
    """Return the FieldsV1 set that has a value itself and every value inside it as members."""
    if field_schema is None or not is_granular(value, field_schema):
        return {}
    children = _children(value, field_schema, other={})
    inner = {element: all_fields(item, child) for element, (item, child) in children.items()}
    return {SELF: {}, **inner} if inner else {}


def with_atomic_values(fields: Fields, field_schema: FieldSchema | None) -> Fields:
    """Adapt a FieldsV1 set to a changed schema. An atomic value can only be owned as a whole."""
    if field_schema is None or not fields:
        return fields
    if field_schema.form is Ownership.WHOLE:
        return {}
    item = field_schema.item() if field_schema.item else None
    return {
        key: with_atomic_values(inner, field_schema.children[key[2:]] if key.startswith("f:") else item)
        for key, inner in fields.items()
    }


def added_fields(item: Any, child: FieldSchema | None, parent: FieldSchema) -> Fields:
    """Return the FieldsV1 set for a value that was newly added to an object of a built-in kind.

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


def is_granular(value: Any, field_schema: FieldSchema | None) -> bool:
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
