"""Set operations on field paths in the FieldsV1 format (KEP-555).

A set is a nested dict whose keys are path elements, such as `f:name`, `k:{"name":"a"}` and `v:"x"`. An empty
dict means that its path is in the set. If both a path and paths below it are in the set, its dict has the key
".". The root itself is never a member.
"""

from collections.abc import Iterator
from typing import Any

import msgspec

from edgekube.lib.formats.decoding import MalformedData, decode_json

Fields = dict[str, Any]
SELF = "."
Path = tuple[str, ...]


def ordered(fields: Fields) -> Fields:
    """Return a copy of a FieldsV1 set with its keys sorted at every level, starting with "."."""
    result: Fields = msgspec.json.decode(msgspec.json.encode(fields, order="sorted"))
    return result


def member(node: Fields) -> bool:
    """Return whether a subtree of a FieldsV1 set includes its own path, not just its children."""
    return not node or SELF in node


def union(left: Fields, right: Fields) -> Fields:
    """Return the paths that are in either of two field sets."""
    if not left or not right:
        return left or right
    result = dict(left)
    for key, children in right.items():
        result[key] = _union(result[key], children) if key in result else children
    return result


def _union(left: Fields, right: Fields) -> Fields:
    if left == right:
        return left
    result = union(
        {k: v for k, v in left.items() if k != SELF}, {k: v for k, v in right.items() if k != SELF}
    )
    return {SELF: {}, **result} if result and (member(left) or member(right)) else result


def difference(left: Fields, right: Fields) -> Fields:
    """Return the paths that are in `left` but not in `right`."""
    if not right:
        return left
    result = {}
    for key, children in left.items():
        if key not in right:
            result[key] = children
        elif (rest := _difference(children, right[key])) is not None:
            result[key] = rest
    return result


def _difference(left: Fields, right: Fields) -> Fields | None:
    if left == right:
        return None
    stays = member(left) and not member(right)
    inner = {k: v for k, v in left.items() if k != SELF}
    rest = difference(inner, {k: v for k, v in right.items() if k != SELF})
    return _make_node(rest, is_member=stays)


def intersection(left: Fields, right: Fields) -> Fields:
    """Return the paths that are in both field sets."""
    result = {}
    for key, children in left.items():
        if key != SELF and key in right and (both := _intersection(children, right[key])) is not None:
            result[key] = both
    return result


def _intersection(left: Fields, right: Fields) -> Fields | None:
    return _make_node(intersection(left, right), is_member=member(left) and member(right))


def _make_node(children: Fields, *, is_member: bool) -> Fields | None:
    """Build one nested dict of a FieldsV1 set.

    Args:
        children: The dicts for the paths below this path.
        is_member: Whether this path itself is in the set.

    Returns:
        The dict, or None if neither this path nor any path below it is in the set.
    """
    if not children:
        return {} if is_member else None
    return {SELF: {}, **children} if is_member else children


def paths(fields: Fields, prefix: Path = ()) -> Iterator[Path]:
    """Yield every field path in a FieldsV1 set, in sorted order."""
    for key in sorted(fields):
        if key == SELF:
            continue
        node = fields[key]
        path = (*prefix, key)
        if member(node):
            yield path
        yield from paths(node, path)


def text(path: Path) -> str:
    """Format a FieldsV1 path for error messages, such as `.spec.containers[name="a"].image`."""
    return "".join(_element(element) for element in path)


def _element(element: str) -> str:
    kind, _, rest = element.partition(":")
    if kind == "f":
        return f".{rest}"
    if kind == "k":
        try:
            keys = decode_json(rest, dict[str, Any])
        except MalformedData:  # Clients can write their own managed fields.
            return f"[{rest}]"
        return (
            "["
            + ",".join(f"{key}={msgspec.json.encode(value).decode()}" for key, value in keys.items())
            + "]"
        )
    if kind == "v":
        return f"[={rest}]"
    return f"[{rest}]"


def key_of(keys: dict[str, Any]) -> str:
    """Return the FieldsV1 key, such as `k:{"name":"a"}`, for an item of a `listType: map` list."""
    return "k:" + msgspec.json.encode(keys, order="sorted").decode()


def value_of(value: Any) -> str:
    """Return the FieldsV1 key, such as `v:"a"`, for an item of a `listType: set` list."""
    return "v:" + msgspec.json.encode(value).decode()
