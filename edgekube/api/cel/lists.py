"""CEL functions for lists and sets (cel-go ext).

None of these functions takes quadratic time, because a running call cannot be interrupted.
"""

from collections.abc import Callable, Hashable, Mapping
from operator import itemgetter
from typing import Any

from edgekube.api.cel.optionals import optional

MAX_RANGE = 100_000
SORT_PAIRS = "__sort_pairs__"


def _key(value: Any) -> Hashable:
    """Convert a CEL value to a hashable form, so that it can be put in a set."""
    if isinstance(value, dict):
        return frozenset((name, _key(item)) for name, item in value.items())
    return tuple(map(_key, value)) if isinstance(value, list) else value


def _set(values: list[Any]) -> set[Hashable]:
    return set(map(_key, values))


def _range(count: int) -> list[int]:
    if count > MAX_RANGE:
        raise ValueError(f"lists.range() can create at most {MAX_RANGE} numbers")
    return list(range(count))


def _slice(values: list[Any], start: int, end: int) -> list[Any]:
    if not 0 <= start <= end <= len(values):
        raise ValueError(f"cannot slice({start}, {end}), list is length {len(values)}")
    return values[start:end]


def _flatten(values: list[Any], depth: int = 1) -> list[Any]:
    if depth < 0:
        raise ValueError("level must be non-negative")
    parts = (_flatten(value, depth - 1) if depth and isinstance(value, list) else [value] for value in values)
    return [item for part in parts for item in part]


def _unwrap(values: list[Any]) -> list[Any]:
    return [value.value() for value in values if value.has_value()]


FUNCTIONS: Mapping[str, Callable[..., Any]] = {
    "sets_contains": lambda one, other: _set(one) >= _set(other),
    "sets_equivalent": lambda one, other: _set(one) == _set(other),
    "sets_intersects": lambda one, other: bool(_set(one) & _set(other)),
    "distinct": lambda values: list({_key(one): one for one in values}.values()),
    "first": lambda values: optional(values[0] if values else None),
    "last": lambda values: optional(values[-1] if values else None),
    SORT_PAIRS: lambda pairs: [item for _, item in sorted(pairs, key=itemgetter(0))],
    "sort": sorted,
    "slice": _slice,
    "flatten": _flatten,
    "lists_range": _range,
    "unwrapOpt": _unwrap,
    "optional_unwrap": _unwrap,
}
