"""CEL functions for lists and sets (cel-go ext).

None of these functions takes quadratic time, because `metering` charges only linear time.
"""

from collections.abc import Callable, Hashable, Mapping
from typing import Any

from edgekube.api.cel.values import OptionalValue
from edgekube.api.patch.tree import json_key

MAX_RANGE = 100_000


def _set(values: list[Any]) -> set[Hashable]:
    return set(map(json_key, values))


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
    result = []
    pending = [(value, depth) for value in reversed(values)]
    while pending:
        value, levels = pending.pop()
        if levels and isinstance(value, list):
            pending += [(item, levels - 1) for item in reversed(value)]
        else:
            result.append(value)
    return result


def _unwrap(values: list[Any]) -> list[Any]:
    return [item for value in values for item in value.values]


FUNCTIONS: Mapping[str, Callable[..., Any]] = {
    "sets.contains": lambda one, other: _set(one) >= _set(other),
    "sets.equivalent": lambda one, other: _set(one) == _set(other),
    "sets.intersects": lambda one, other: bool(_set(one) & _set(other)),
    "distinct": lambda values: list({json_key(one): one for one in values}.values()),
    "first": lambda values: OptionalValue(tuple(values[:1])),
    "last": lambda values: OptionalValue(tuple(values[-1:])),
    "sort": sorted,
    "slice": _slice,
    "flatten": _flatten,
    "lists.range": _range,
    "unwrapOpt": _unwrap,
    "optional.unwrap": _unwrap,
}
