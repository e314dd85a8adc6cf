"""Helper functions for two-variable comprehensions (cel-go ext). See `rewrite` for how they are called."""

from collections.abc import Callable, Mapping
from typing import Any

PAIRS = "__pairs__"
MAP = "__map__"
MERGE = "__merge__"


def _pairs(value: Any) -> list[dict[str, Any]]:
    found = value.items() if isinstance(value, dict) else enumerate(value)
    return [{"k": place, "v": item} for place, item in found]


def _merge(maps: list[dict[Any, Any]]) -> dict[Any, Any]:
    merged: dict[Any, Any] = {}
    for one in maps:
        if merged.keys() & one.keys():
            raise ValueError("insert failed: key already exists")
        merged |= one
    return merged


FUNCTIONS: Mapping[str, Callable[..., Any]] = {
    PAIRS: _pairs,
    MAP: dict,
    MERGE: _merge,
}
