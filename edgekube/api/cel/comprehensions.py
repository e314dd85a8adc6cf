"""Helper functions for CEL comprehensions with two variables (cel-go ext).

The `rewrite` module generates the calls to these functions.
"""

from collections.abc import Callable, Mapping
from typing import Any

PAIRS = "__pairs__"
MAP = "__map__"
MERGE = "__merge__"


def _pairs(value: Any) -> list[dict[str, Any]]:
    entries = value.items() if isinstance(value, dict) else enumerate(value)
    return [{"k": key, "v": item} for key, item in entries]


def _merge(maps: list[dict[Any, Any]]) -> dict[Any, Any]:
    merged: dict[Any, Any] = {}
    for mapping in maps:
        if merged.keys() & mapping.keys():
            raise ValueError("insert failed: key already exists")
        merged |= mapping
    return merged


FUNCTIONS: Mapping[str, Callable[..., Any]] = {
    PAIRS: _pairs,
    MAP: dict,
    MERGE: _merge,
}
