"""Helper functions for optional values (cel-go's OptionalTypes). See `rewrite` for how they are called."""

from collections.abc import Callable, Mapping
from typing import Any

from edgekube.api.cel.engine import engine

SELECT = "__select__"
LIST = "__list__"
FIRST = "__first__"
FLAT = "__flat__"
ENTRY = "__entry__"


def optional(value: Any) -> Any:
    """Return an optional value; None is `optional.none()`."""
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


def _first(found: list[Any]) -> Any:
    return optional(found[0] if found else None)


def _flat(found: list[Any]) -> Any:
    """Return the optional value in a list; the library takes what is in it out by itself."""
    empty = found and isinstance(found[0], engine().OptionalValue)
    return found[0] if empty else _first(found)


FUNCTIONS: Mapping[str, Callable[..., Any]] = {
    SELECT: _select,
    LIST: _list,
    FIRST: _first,
    FLAT: _flat,
    ENTRY: lambda key, value: [[key, item] for item in _list(value)],
}
