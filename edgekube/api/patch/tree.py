"""Copies, changes and compares JSON trees."""

import functools
from collections.abc import Callable, Hashable
from typing import Any, ParamSpec, TypeVar

from edgekube.api.errors import BadRequest
from edgekube.lib.json_types import JsonObject

P = ParamSpec("P")
R = TypeVar("R")


def limit_depth(function: Callable[P, R]) -> Callable[P, R]:
    """Decorate a function so that it raises BadRequest instead of RecursionError on deep input."""

    @functools.wraps(function)
    def checked(*args: P.args, **kwargs: P.kwargs) -> R:
        try:
            return function(*args, **kwargs)
        except RecursionError as error:
            raise BadRequest("json: exceeded max depth") from error

    return checked


def clone(tree: Any) -> Any:
    """Return a deep copy of a JSON tree.

    This is several times faster than `copy.deepcopy`, because JSON trees have no cycles and few types.
    """
    if isinstance(tree, dict):
        return {
            name: clone(value) if isinstance(value, dict | list) else value for name, value in tree.items()
        }
    if isinstance(tree, list):
        return [clone(value) if isinstance(value, dict | list) else value for value in tree]
    return tree


def json_equal(left: Any, right: Any) -> bool:
    """Return whether two trees are equal as JSON, where 1 equals 1.0 but does not equal true."""
    if isinstance(left, dict) and isinstance(right, dict):
        return left.keys() == right.keys() and all(
            json_equal(value, right[name]) for name, value in left.items()
        )
    if isinstance(left, list) and isinstance(right, list):
        return len(left) == len(right) and all(map(json_equal, left, right))
    if isinstance(left, bool) or isinstance(right, bool):
        return left is right
    return bool(left == right)


def json_key(tree: Any) -> Hashable:
    """Return a hashable key for a JSON tree. Trees that are `json_equal` have the same key.

    The key is flat text, because an attacker could choose many numbers, tuples or frozensets that have the
    same hash. Adding those to a set would take quadratic time.
    """
    return tree if isinstance(tree, str) else _canonical_text(tree).encode()


def _canonical_text(tree: Any) -> str:
    if isinstance(tree, dict):
        entries = sorted(f"{name!r}:{_canonical_text(value)}" for name, value in tree.items())
        return "{" + ",".join(entries) + "}"
    if isinstance(tree, list):
        return "[" + ",".join(map(_canonical_text, tree)) + "]"
    return repr(int(tree) if isinstance(tree, float) and tree.is_integer() else tree)


def restore_field(new: JsonObject, old: JsonObject, field: str) -> None:
    """Make a field of `new` equal to that of `old`, removing it if `old` lacks it."""
    if field in old:
        new[field] = old[field]
    else:
        new.pop(field, None)


def set_or_remove(fields: JsonObject, name: str, value: object) -> None:
    """Set a field, or remove it if the value is empty, like `omitempty` in Go."""
    if value:
        fields[name] = value
    else:
        fields.pop(name, None)
