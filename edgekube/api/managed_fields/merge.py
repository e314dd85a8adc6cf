"""Merges an applied configuration into an object, and removes fields that are no longer applied."""

from collections import OrderedDict, deque
from typing import Any

from edgekube.api.managed_fields.compare import is_granular, items_of
from edgekube.api.managed_fields.field_schema import FieldSchema, Ownership
from edgekube.api.managed_fields.field_sets import SELF, Fields, member

_MAPS = frozenset({Ownership.STRUCT, Ownership.MAP, Ownership.DEDUCED})


def merge(live: Any, config: Any, field_schema: FieldSchema | None) -> Any:
    """Merge the configuration of a server-side apply into a stored value, and return the result.

    Neither argument is modified.

    Args:
        live: The stored value.
        config: The applied value, which takes precedence.
        field_schema: Describes which parts of the value are merged separately. With None, `config` replaces
            `live`.
    """
    if field_schema is None:
        return config
    if config is None:
        # A null sets none of the parts of a value. It must not remove those that other managers own.
        return live if live and is_granular(live, field_schema) else None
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
    """Merge a list from a server-side apply (`config`) into the stored list (`live`).

    The applied items get the order of `config`. The other items keep their order.
    """
    existing = {element: item for element, item, _ in items_of(live, field_schema)}
    configured = {element: item for element, item, _ in items_of(config, field_schema)}
    child = field_schema.item() if field_schema.item is not None else None
    merged: list[Any] = []
    queue = OrderedDict(configured)
    shared = deque(element for element in configured if element in existing)
    for element in shared:
        queue[element] = merge(existing[element], configured[element], child)
    for element, item in existing.items():
        if element not in configured:
            merged.append(item)
        elif shared and element == shared[0]:
            shared.popleft()
            while element in queue:
                merged.append(queue.popitem(last=False)[1])
    return merged + list(queue.values())


def remove(tree: Any, candidates: Fields, owned: Fields, field_schema: FieldSchema) -> Any:
    """Return a copy of a value without the fields that are no longer applied and have no owner.

    If no field manager owns anything inside a parent field, the whole parent is removed, including its
    defaulted fields. As in Kubernetes, a list item that is no longer applied is kept only if another manager
    owns the item itself. Ownership of a field inside the item is not enough. The same holds for map entries.

    Args:
        tree: A dict or a list.
        candidates: The fields to remove unless they are owned, such as those of the previous apply.
        owned: The fields that any manager still owns.
        field_schema: Describes which parts of `tree` can have separate field managers.
    """
    if isinstance(tree, dict):
        return _remove_fields(tree, candidates, owned, field_schema)
    remaining = []
    for element, item, child in items_of(tree, field_schema):
        if element not in candidates:
            remaining.append(item)
        elif element in owned and (member(owned[element]) or not member(candidates[element])):
            remaining.append(_remove_nested(item, candidates[element], owned[element], child))
    return remaining


def _remove_fields(
    tree: dict[str, Any], candidates: Fields, owned: Fields, field_schema: FieldSchema
) -> dict[str, Any]:
    remaining = {}
    for name, item in tree.items():
        element = f"f:{name}"
        if element not in candidates:
            remaining[name] = item
        elif element in owned:
            child = field_schema.children[name]
            is_declared = name in field_schema.children
            if is_declared or member(owned[element]) or not member(candidates[element]):
                remaining[name] = _remove_nested(item, candidates[element], owned[element], child)
    return remaining


def _remove_nested(item: Any, candidates: Fields, owned: Fields, field_schema: FieldSchema | None) -> Any:
    inner = {key: value for key, value in candidates.items() if key != SELF}
    if field_schema is None or not inner or not isinstance(item, (dict, list)):
        return item
    if field_schema.form not in {*_MAPS, Ownership.KEYED, Ownership.SET}:
        return item
    return remove(item, inner, owned, field_schema)
