"""Helper functions for CEL's optional values (cel-go's OptionalTypes).

The `rewrite` module generates the calls to these functions.
"""

from collections.abc import Callable, Mapping
from typing import Any

from edgekube.api.cel.engine import engine

SELECT = "__select__"
LIST = "__list__"
FIRST = "__first__"
FLAT = "__flat__"
ENTRY = "__entry__"


def optional(value: Any) -> Any:
    """Wrap a value in a CEL optional. None becomes `optional.none()`."""
    kind = engine().OptionalValue
    return kind.none() if value is None else kind.of(value)


def _select(value: Any, key: Any) -> Any:
    kind = engine().OptionalValue
    if isinstance(value, kind):
        if not value.has_value():
            return value
        value = value.value()
    if isinstance(value, dict):
        return kind.of(value[key]) if key in value else kind.none()
    if isinstance(value, list) and isinstance(key, int):
        return kind.of(value[key]) if 0 <= key < len(value) else kind.none()
    raise ValueError("no such overload")


def _list(value: Any) -> list[Any]:
    return [value.value()] if value.has_value() else []


def _first(results: list[Any]) -> Any:
    return optional(results[0] if results else None)


def _flat(results: list[Any]) -> Any:
    """Convert the list that an `optFlatMap` loop produces to a CEL optional.

    `results` has at most one item. The third-party CEL library unwraps every optional that has a value before
    it passes the list to Python. If the item is still an optional, it is therefore `optional.none()`.
    """
    empty = results and isinstance(results[0], engine().OptionalValue)
    return results[0] if empty else _first(results)


FUNCTIONS: Mapping[str, Callable[..., Any]] = {
    SELECT: _select,
    LIST: _list,
    FIRST: _first,
    FLAT: _flat,
    ENTRY: lambda key, value: [[key, item] for item in _list(value)],
}
