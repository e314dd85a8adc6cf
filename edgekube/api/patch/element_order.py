"""Orders the items of a list after a strategic merge patch (`$setElementOrder`, KEP-334).

Items that are listed in the patch get the order that they have in the patch. Items that exist only in the
stored object keep their previous position relative to the other items.
"""

from collections import deque
from collections.abc import Hashable, Sequence
from typing import Any

from edgekube.api.errors import BadRequest
from edgekube.api.patch.tree import json_key


def sort_elements(
    merged: Sequence[Any], desired: Sequence[Any], before: Sequence[Any], key: str
) -> list[Any]:
    """Sort a merged list into the order that a patch requests.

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
