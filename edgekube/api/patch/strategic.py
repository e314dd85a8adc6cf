"""Applies strategic merge patches, as the `strategicpatch` package of apimachinery does.

Objects are merged field by field. A list is replaced unless its field has the `merge` strategy. With that
strategy, lists of scalars are combined as sets, and objects are paired by their merge key. See "Strategic
Merge Patch" in the Kubernetes documentation. A patch can contain these directives:

- `$patch` is `replace`, `delete` or `merge` in an object. The first two can also appear in a list item.
- `$deleteFromPrimitiveList/<field>` lists the scalars to remove.
- `$setElementOrder/<field>` gives the desired order, by value or by merge key.
- `$retainKeys` lists the only fields that an object may keep.
"""

from collections import Counter, deque
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

from edgekube.api.errors import BadRequest
from edgekube.api.patch.patch_meta import PatchMeta, PatchMetaLookup
from edgekube.api.patch.tree import clone, json_key, limit_depth
from edgekube.lib.json_types import JsonObject

DIRECTIVE = "$patch"
RETAIN = "$retainKeys"
DELETE_FROM = "$deleteFromPrimitiveList/"
SET_ORDER = "$setElementOrder/"
MAX_REPEATS = 8
"""The maximum number of patch items with nested values that may have the same merge key.

Each of them is merged into the same item, at a cost that grows with the size of that item.
"""
ATOMIC = PatchMeta((), "", None)


@limit_depth
def strategic_patch(tree: Any, patch: Any, lookup: PatchMetaLookup | None) -> JsonObject:
    """Apply a strategic merge patch and return a new tree that shares no data with the arguments.

    Args:
        tree: The object to patch.
        patch: The patch. A null removes a field.
        lookup: The patch metadata of the object's kind. With None, objects are merged and lists are replaced.

    Raises:
        BadRequest: The patch is malformed.
    """
    if not isinstance(patch, dict):
        raise BadRequest("error decoding patch: a strategic merge patch must be a JSON object")
    return _merge(clone(tree) if isinstance(tree, dict) else {}, clone(patch), lookup)


def _merge(tree: JsonObject, patch: JsonObject, lookup: PatchMetaLookup | None) -> JsonObject:
    """Merge `patch` into `tree`. Both are modified in place."""
    directive = patch.pop(DIRECTIVE, None)
    if directive is not None:
        handler = OBJECT_DIRECTIVES.get(directive) if isinstance(directive, str) else None
        if handler is None:
            raise _unknown(directive)
        replaced = handler(patch)
        if replaced is not None:
            return replaced
    _retain(tree, patch)
    for name in [name for name in patch if name.startswith(SET_ORDER)]:
        _merge_in_order(tree, patch, name, lookup)
    for name, value in patch.items():
        if name.startswith(DELETE_FROM):
            _delete_from_list(tree, name.removeprefix(DELETE_FROM), value)
        elif value is None:
            tree.pop(name, None)
        else:
            tree[name] = _field(tree.get(name), value, _patch_meta(lookup, name))
    return tree


def _field(before: Any, value: Any, field: PatchMeta) -> Any:
    """Return a field's new value, given its old value `before` and the `value` in the patch."""
    if isinstance(before, dict) and isinstance(value, dict) and "replace" not in field.strategies:
        return _merge(before, value, field.lookup)
    if isinstance(before, list) and isinstance(value, list) and "merge" in field.strategies:
        return _merge_lists(before, value, field)
    return _strip_directives(value)


def _merge_lists(before: list[Any], patch: list[Any], field: PatchMeta) -> list[Any]:
    items = (*before, *patch)
    if any(isinstance(item, list) for item in items):
        raise BadRequest("invalid patch: lists of lists cannot be merged")
    if not any(isinstance(item, dict) for item in items):
        return sort_elements(_distinct([*before, *patch]), patch, before, "")
    if not all(isinstance(item, dict) for item in items):
        raise BadRequest("invalid patch: a list mixes objects and scalar values")
    if not field.merge_key:
        raise BadRequest("cannot merge lists without merge key")
    return _merge_objects(before, patch, field)


def _merge_objects(before: list[JsonObject], patch: list[JsonObject], field: PatchMeta) -> list[JsonObject]:
    key = field.merge_key
    deleted = set()
    patched = []
    replace = False
    for item in patch:
        directive = item.get(DIRECTIVE)
        if directive == "delete":
            deleted.add(_key_of(item, key))
        elif directive == "replace":
            replace = True
        elif directive is None:
            patched.append(item)
        else:
            raise _unknown(directive)
    if replace:
        return [_strip_directives(item) for item in patched]
    return _merge_by_key([old for old in before if identity(old, key) not in deleted], patched, before, field)


def _merge_by_key(
    remaining: list[JsonObject], patched: list[JsonObject], before: list[JsonObject], field: PatchMeta
) -> list[JsonObject]:
    """Merge each list item of a patch into the existing item that has the same merge key value.

    A patch item that matches no existing item is added to the list.
    """
    key = field.merge_key
    merged = list(remaining)
    indexes = positions(merged, key)
    repeats = Counter[int]()
    for item in patched:
        at = indexes.setdefault(_key_of(item, key), len(merged))
        repeats[at] += any(isinstance(value, dict | list) for value in item.values())
        if repeats[at] > MAX_REPEATS:
            raise BadRequest(
                f"invalid patch: more than {MAX_REPEATS} items have the {key} {item[key]} in the "
                "same list. Combine them into one item"
            )
        if at == len(merged):
            merged.append(_strip_directives(item))
        else:
            merged[at] = _merge(merged[at], dict(item), field.lookup)
    return sort_elements(merged, patched, before, key)


def _merge_in_order(
    tree: JsonObject, patch: JsonObject, directive: str, lookup: PatchMetaLookup | None
) -> None:
    """Apply the patch for a list that has a `$setElementOrder` directive, and sort the result."""
    name = directive.removeprefix(SET_ORDER)
    order = patch.pop(directive)
    if not isinstance(order, list):
        raise BadRequest(f"invalid patch: {directive} is not a list")
    if name in patch and not isinstance(patch[name], list):
        return  # The list is deleted or replaced by another type, so there is nothing to sort.
    field = _patch_meta(lookup, name)
    before = tree.get(name)
    changes = patch.pop(name, None)
    if changes is not None:
        present = [item for item in changes if not (isinstance(item, dict) and DIRECTIVE in item)]
        check_order(present, order, field.merge_key, name)
    if not isinstance(before, list):
        if changes is None:
            return
        tree[name] = _strip_directives(changes)
        before = []
    elif changes is not None:
        tree[name] = _field(clone(before), changes, field)
    tree[name] = sort_elements(tree[name], order, before, field.merge_key)


def _retain(tree: JsonObject, patch: JsonObject) -> None:
    keep = patch.pop(RETAIN, None)
    if keep is None:
        return
    if not isinstance(keep, list):
        raise BadRequest(f"invalid patch: {RETAIN} is not a list")
    keep = set(map(json_key, keep))
    unlisted = [
        name for name, value in patch.items() if value is not None and _strip_prefix(name) not in keep
    ]
    if unlisted:
        raise BadRequest(f"invalid patch: {unlisted[0]} is set but not in {RETAIN}")
    for name in [name for name in tree if name not in keep]:
        del tree[name]


def _delete_from_list(tree: JsonObject, name: str, values: Any) -> None:
    if not isinstance(values, list):
        raise BadRequest(f"invalid patch: {DELETE_FROM}{name} is not a list")
    before = tree.get(name)
    if isinstance(before, list):
        deleted = set(map(json_key, values))
        tree[name] = [item for item in before if json_key(item) not in deleted]


def _strip_directives(value: Any) -> Any:
    """Return a patch value without its nulls and its directives, such as `$patch`.

    This is used when the patched object has no existing value to merge with.
    """
    if isinstance(value, list):
        return [_strip_directives(item) for item in value if not _is_directive_item(item)]
    if not isinstance(value, dict):
        return value
    if value.get(DIRECTIVE) == "delete":
        return {}
    return {
        name: _strip_directives(member)
        for name, member in value.items()
        if member is not None and not _is_directive_key(name)
    }


def _is_directive_item(item: Any) -> bool:
    """Return whether a list item in a patch is a `$patch` directive rather than data to keep."""
    return isinstance(item, dict) and (item.get(DIRECTIVE) == "delete" or item.keys() == {DIRECTIVE})


def _is_directive_key(name: str) -> bool:
    return name in {DIRECTIVE, RETAIN} or name.startswith((DELETE_FROM, SET_ORDER))


def _strip_prefix(name: str) -> str:
    return name.removeprefix(DELETE_FROM).removeprefix(SET_ORDER)


def _patch_meta(lookup: PatchMetaLookup | None, name: str) -> PatchMeta:
    return (lookup.field(name) if lookup is not None else None) or ATOMIC


def _key_of(item: JsonObject, key: str) -> Any:
    if item.get(key) is None:
        raise BadRequest(f"map: {item} does not contain declared merge key: {key}")
    return identity(item, key)


def _distinct(values: list[Any]) -> list[Any]:
    return [values[at] for at in sorted(positions(values, "").values())]


def _unknown(directive: Any) -> BadRequest:
    return BadRequest(f"unknown patch type found: {directive}")


OBJECT_DIRECTIVES: Mapping[str, Callable[[JsonObject], JsonObject | None]] = {
    "replace": _strip_directives,
    "delete": lambda _patch: {},
    "merge": lambda _patch: None,
}
"""The handler for each `$patch` directive in an object.

A handler returns the new object, or None to continue merging.
"""


def sort_elements(
    merged: Sequence[Any], desired: Sequence[Any], before: Sequence[Any], key: str
) -> list[Any]:
    """Sort a merged list into the order that a patch requests.

    Items that are listed in the patch get the order that they have in the patch. Items that exist only in the
    stored object keep their previous position relative to the other items.

    Args:
        merged: The items after the merge.
        desired: The items that the patch names, in the requested order.
        before: The list before the patch. It determines the position of all other items.
        key: The merge key, or "" for a list of scalars.
    """
    desired_positions = positions(desired, key)
    previous_positions = positions(before, key)
    named = [(identity(item, key), item) for item in merged]
    known = deque(
        sorted(
            (each for each in named if each[0] in desired_positions),
            key=lambda each: desired_positions[each[0]],
        )
    )
    others = deque(
        sorted(
            (each for each in named if each[0] not in desired_positions),
            key=lambda each: previous_positions.get(each[0], -1),
        )
    )
    result = []
    while known and others:
        left = previous_positions.get(others[0][0])
        right = previous_positions.get(known[0][0])
        first = others if left is not None and right is not None and left < right else known
        result.append(first.popleft())
    return [item for _, item in (*result, *known, *others)]


def check_order(patch: Sequence[Any], order: Sequence[Any], key: str, name: str) -> None:
    """Check that the items of a patch appear in the same order in its `$setElementOrder` list.

    Args:
        patch: The list items in the patch.
        order: The value of the `$setElementOrder` directive.
        key: The merge key, or "" for a list of scalars.
        name: The name of the list field, for the error message.

    Raises:
        BadRequest: An item is missing from `order` or is out of order.
    """
    at = 0
    for item in patch:
        item_identity = identity(item, key)
        while at < len(order) and identity(order[at], key) != item_identity:
            at += 1
        if at == len(order):
            raise BadRequest(f"the order in patch list {name} doesn't match its $setElementOrder list")
        at += 1


def positions(items: Sequence[Any], key: str) -> dict[Hashable, int]:
    """Map the identity of each list item to the index of its first occurrence.

    Args:
        key: The merge key that identifies an item, or "" for a list of scalars.
    """
    return {identity(items[at], key): at for at in reversed(range(len(items)))}


def identity(item: Any, key: str) -> Hashable:
    """Return a hashable value that identifies a list item during a merge.

    An object that lacks the merge key is different from every other item.
    """
    if key and isinstance(item, dict):
        return (None, json_key(item[key])) if key in item else object()
    return json_key(item)
