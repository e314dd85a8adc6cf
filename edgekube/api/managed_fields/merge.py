"""Merging of an applied configuration into an object, and removal of fields no longer applied."""

from collections import OrderedDict
from typing import Any

from edgekube.api.managed_fields.compare import items_of
from edgekube.api.managed_fields.field_schema import FieldSchema, Ownership
from edgekube.api.managed_fields.field_sets import SELF, Fields, member

_MAPS = frozenset({Ownership.STRUCT, Ownership.MAP, Ownership.DEDUCED})


def merge(live: Any, config: Any, field_schema: FieldSchema | None) -> Any:
    """Return `live` with the values of `config`; neither is changed."""
    if field_schema is None or config is None:
        return config
    if field_schema.form in _MAPS and isinstance(config, dict) and isinstance(live, dict):
        merged = dict(live)
        for name, item in config.items():
            child = field_schema.children[name]
            merged[name] = merge(live[name], item, child) if name in live else item
        return merged
    if (
        field_schema.form in {Ownership.KEYED, Ownership.SET}
        and isinstance(config, list)
        and isinstance(live, list)
    ):
        return _merge_list(live, config, field_schema)
    return config


def _merge_list(live: list[Any], config: list[Any], field_schema: FieldSchema) -> list[Any]:
    """Items keep the order of the live list; those that are new come where the configuration has them."""
    here = {element: item for element, item, _ in items_of(live, field_schema)}
    configured = {element: item for element, item, _ in items_of(config, field_schema)}
    child = field_schema.item() if field_schema.item is not None else None
    merged: list[Any] = []
    queue = OrderedDict(configured)
    for element, item in here.items():
        if element not in configured:
            merged.append(item)
            continue
        while queue and next(iter(queue)) not in here:
            merged.append(queue.popitem(last=False)[1])
        del queue[element]
        merged.append(merge(item, configured[element], child))
    return merged + list(queue.values())


def remove(tree: Any, gone: Fields, owned: Fields, field_schema: FieldSchema) -> Any:
    """
    Return `tree` without those fields of `gone` that have no other owner.

    A parent is removed with its defaults when no manager owns anything below it. As in Kubernetes, a list item is
    removed unless another manager owns the item itself. Owning only one of its fields does not keep it.
    """
    if isinstance(tree, dict):
        return _remove_fields(tree, gone, owned, field_schema)
    left = []
    for element, item, child in items_of(tree, field_schema):
        if element not in gone:
            left.append(item)
        elif element in owned and (member(owned[element]) or not member(gone[element])):
            left.append(_below(item, gone[element], owned[element], child))
    return left


def _remove_fields(
    tree: dict[str, Any], gone: Fields, owned: Fields, field_schema: FieldSchema
) -> dict[str, Any]:
    left = {}
    for name, item in tree.items():
        element = f"f:{name}"
        if element not in gone:
            left[name] = item
        elif element in owned:
            left[name] = _below(item, gone[element], owned[element], field_schema.children[name])
    return left


def _below(item: Any, gone: Fields, owned: Fields, field_schema: FieldSchema | None) -> Any:
    inner = {key: value for key, value in gone.items() if key != SELF}
    if field_schema is None or not inner or not isinstance(item, (dict, list)):
        return item
    if field_schema.form not in {*_MAPS, Ownership.KEYED, Ownership.SET}:
        return item
    return remove(item, inner, owned, field_schema)
