"""Comparison of objects field by field, as managed fields need it (structured-merge-diff typed)."""

from collections.abc import Iterator
from typing import Any

import msgspec

from edgekube.api.managed_fields.field_schema import FieldSchema, Ownership
from edgekube.api.managed_fields.field_sets import SELF, Fields, Path, paths
from edgekube.lib.errors import EdgekubeError


class SchemaMismatch(EdgekubeError):
    """An object does not match its schema; the message names the field."""


def fields_of(tree: dict[str, Any], field_schema: FieldSchema, *, strict: bool = False) -> Fields:
    """Return the set of fields an object has; `strict`: raises SchemaMismatch for fields the schema does not know."""
    return _inside(tree, field_schema, strict=strict)


def _inside(value: Any, field_schema: FieldSchema, *, strict: bool, path: str = "") -> Fields:
    """Return what is below a value, {} for one that is a leaf."""
    found: Fields = {}
    if isinstance(value, dict) and field_schema.maps:
        whose_keys = field_schema.form is Ownership.MAP
        children = field_schema.children
        for name, item in value.items():
            child = children[name]
            if child is None:
                if strict:
                    raise SchemaMismatch(f"{path}.{name}: field not declared in schema")
                continue
            if child.form is Ownership.WHOLE:
                # Most fields are leaves, and every write comes by here.
                found["f:" + name] = {}
                continue
            inner = _inside(item, child, strict=strict, path=f"{path}.{name}" if strict else "")
            # Keys of maps are owned themselves, named fields only by what is in them.
            found["f:" + name] = {SELF: {}, **inner} if inner and whose_keys else inner
    elif isinstance(value, list) and field_schema.lists:
        for element, item, child in items_of(value, field_schema, path=path, strict=strict):
            inner = {}
            if child is not None:
                inner = _inside(item, child, strict=strict, path=f"{path}[{element}]" if strict else "")
            found[element] = {SELF: {}, **inner} if inner else {}
    return found


def items_of(
    value: list[Any], field_schema: FieldSchema, *, path: str = "", strict: bool = False
) -> Iterator[tuple[str, Any, FieldSchema | None]]:
    """Yield a list's items by path element; of equals only the first."""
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
    """Fields that were added or `changed`, and fields that were `removed`."""

    changed: Fields = msgspec.field(default_factory=dict)
    removed: Fields = msgspec.field(default_factory=dict)

    def __bool__(self) -> bool:
        return bool(self.changed or self.removed)


def compare(old: dict[str, Any], new: dict[str, Any], field_schema: FieldSchema) -> FieldChanges:
    """Return what changed between two forms of an object."""
    return _compare(old, new, field_schema)


def unchanged(said: dict[str, Any], live: dict[str, Any], field_schema: FieldSchema) -> set[Path]:
    """Return the paths of `said` that `live` has with the same value."""
    fields = fields_of(said, field_schema)
    differ = set(paths(compare(live, said, field_schema).changed))
    return {path for path in paths(fields) if path not in differ}


def _compare(old: Any, new: Any, field_schema: FieldSchema) -> FieldChanges:
    """Compare two different values that are both maps, or both lists with items of their own."""
    change = FieldChanges()
    before = _children(old, field_schema, other=new)
    after = _children(new, field_schema, other=old)
    for element, (item, child) in after.items():
        if element not in before:
            change.changed[element] = added(item, child, field_schema)
        elif item != (was := before[element][0]):
            if not _walkable(was, child) or not _walkable(item, child):
                change.changed[element] = added(item, child, field_schema) if _walkable(item, child) else {}
                continue
            inner = _compare(was, item, child) if child is not None else FieldChanges()
            if inner.changed:
                change.changed[element] = inner.changed
            if inner.removed:
                change.removed[element] = inner.removed
    for element, (item, child) in before.items():
        if element not in after:
            inner_fields = _inside(item, child, strict=False) if child is not None else {}
            change.removed[element] = {SELF: {}, **inner_fields} if inner_fields else {}
    return change


def added(item: Any, child: FieldSchema | None, parent: FieldSchema) -> Fields:
    """Return what is below a value that is new; its own path too, where that is owned apart."""
    inner = _inside(item, child, strict=False) if child is not None else {}
    own = parent.form is not Ownership.STRUCT or (child is not None and child.form is Ownership.MAP)
    return {SELF: {}, **inner} if inner and own else inner


def _walkable(value: Any, field_schema: FieldSchema | None) -> bool:
    """Whether parts of a value are owned separately."""
    if field_schema is None:
        return False
    return (isinstance(value, dict) and field_schema.maps) or (isinstance(value, list) and field_schema.lists)


def _children(
    value: Any, field_schema: FieldSchema, *, other: Any
) -> dict[str, tuple[Any, FieldSchema | None]]:
    """Return what is in a value by path element; of a map only what `other` does not have alike."""
    if isinstance(value, dict):
        children = field_schema.children
        return {
            f"f:{name}": (item, child)
            for name, item in value.items()
            if (name not in other or item != other[name]) and (child := children[name]) is not None
        }
    return {element: (item, child) for element, item, child in items_of(value, field_schema)}
