"""
The order of a merged list (KEP-334, strategic merge patch's `$setElementOrder`).

Items that the patch knows come in the patch's order; those only the server knows keep their
place relative to the others as they were.
"""

from collections import deque
from collections.abc import Hashable, Sequence
from typing import Any

from edgekube.api.errors import BadRequest
from edgekube.api.patch.tree import json_key


def sort_elements(
    merged: Sequence[Any], desired: Sequence[Any], before: Sequence[Any], key: str
) -> list[Any]:
    """Return `merged` in the order of `desired`, mixed with the rest in the order of `before`."""
    wanted = positions(desired, key)
    had = positions(before, key)
    named = [(identity(item, key), item) for item in merged]
    known = deque(sorted((each for each in named if each[0] in wanted), key=lambda each: wanted[each[0]]))
    others = deque(
        sorted((each for each in named if each[0] not in wanted), key=lambda each: had.get(each[0], -1))
    )
    result = []
    while known and others:
        left = had.get(others[0][0])
        right = had.get(known[0][0])
        first = others if left is not None and right is not None and left < right else known
        result.append(first.popleft())
    return [item for _, item in (*result, *known, *others)]


def check_order(patch: Sequence[Any], order: Sequence[Any], key: str, name: str) -> None:
    """Raise BadRequest unless the items of `patch` occur in `order`, in that order."""
    at = 0
    for item in patch:
        wanted = identity(item, key)
        while at < len(order) and identity(order[at], key) != wanted:
            at += 1
        if at == len(order):
            raise BadRequest(f"the order in patch list {name} doesn't match its $setElementOrder list")
        at += 1


def positions(items: Sequence[Any], key: str) -> dict[Hashable, int]:
    """Return where each identity is first."""
    return {identity(items[at], key): at for at in reversed(range(len(items)))}


def identity(item: Any, key: str) -> Hashable:
    """Return what makes two items the same; an object without the merge key is like no other."""
    if key and isinstance(item, dict):
        return (None, json_key(item[key])) if key in item else object()
    return json_key(item)
