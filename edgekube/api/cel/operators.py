"""CEL's comparison and arithmetic operators (CEL language definition, "Standard Definitions")."""

import math
import operator
from collections.abc import Callable, Mapping
from datetime import datetime, timedelta
from functools import partial
from typing import Any

from edgekube.api.cel.values import (
    MAX_CHARACTER_BYTES,
    VALUE_BYTES,
    CelError,
    OptionalValue,
    UInt,
    integer,
    no_overload,
)
from edgekube.lib.work_budget import BYTES_PER_STEP, WorkBudget

_NUMBERS = frozenset({int, UInt, float})
_ORDERED = frozenset({bool, str, bytes, datetime, timedelta})
_TIME_OPERANDS = {
    "+": {(datetime, timedelta), (timedelta, datetime), (timedelta, timedelta)},
    "-": {(datetime, timedelta), (datetime, datetime), (timedelta, timedelta)},
}


def _equal(left: Any, right: Any, budget: WorkBudget) -> bool:
    """Compare two values. Unlike in Python, true does not equal 1."""
    kind = type(left)
    budget.spend(1 + len(left) // BYTES_PER_STEP if kind is str or kind is bytes else 1)
    if kind is not type(right):
        return kind in _NUMBERS and type(right) in _NUMBERS and left == right
    if kind is list:
        return len(left) == len(right) and all(
            _equal(*pair, budget) for pair in zip(left, right, strict=True)
        )
    if kind is dict:
        return len(left) == len(right) and all(
            _contains(key, right, budget) and _equal(item, right[key], budget) for key, item in left.items()
        )
    if kind is OptionalValue:
        return _equal(list(left.values), list(right.values), budget)
    return bool(left == right)


def _contains(item: Any, container: Any, budget: WorkBudget) -> bool:
    if type(container) is list:
        return any(_equal(item, each, budget) for each in container)
    if type(container) is not dict or type(item) not in {str, bool, *_NUMBERS}:
        raise no_overload("@in", item, container)
    budget.spend(len(item) // BYTES_PER_STEP if type(item) is str else 0)
    return item in container


def _compare(compare: Callable[[Any, Any], bool], left: Any, right: Any, budget: WorkBudget) -> bool:
    kind = type(left)
    if not (type(right) in _NUMBERS if kind in _NUMBERS else kind in _ORDERED and kind is type(right)):
        raise no_overload("comparison", left, right)
    budget.spend(len(left) // BYTES_PER_STEP if kind is str or kind is bytes else 0)
    return compare(float(left), float(right)) if float in {kind, type(right)} else compare(left, right)


def _divide(left: Any, right: Any) -> Any:
    if type(left) is float:
        return left / right if right else left * math.copysign(math.inf, right)
    if not right:
        raise CelError("division by zero")
    # CEL rounds toward zero, while Python rounds down.
    return abs(left) // abs(right) * (1 if (left < 0) == (right < 0) else -1)


_ARITHMETIC: Mapping[str, Callable[[Any, Any], Any]] = {
    "+": operator.add,
    "-": operator.sub,
    "*": operator.mul,
    "/": _divide,
    "%": lambda left, right: left - right * _divide(left, right),
}


def _calculate(symbol: str, left: Any, right: Any, budget: WorkBudget) -> Any:
    kind = type(left)
    if kind is type(right):
        if kind is int or kind is UInt:
            return integer(_ARITHMETIC[symbol](left, right), kind)
        if kind is float and symbol != "%":
            return _ARITHMETIC[symbol](left, right)
        if kind in {str, bytes, list} and symbol == "+":
            is_wide = kind is str and not (left.isascii() and right.isascii())
            item_bytes = VALUE_BYTES if kind is list else MAX_CHARACTER_BYTES if is_wide else 1
            budget.allocate(item_bytes * (len(left) + len(right)))
            return left + right
    if (kind, type(right)) not in _TIME_OPERANDS.get(symbol, ()):
        raise no_overload(f"_{symbol}_", left, right)
    try:
        return _ARITHMETIC[symbol](left, right)
    except OverflowError as error:
        raise CelError("the timestamp or duration is out of range") from error


def _negate(value: Any, _budget: WorkBudget) -> Any:
    if type(value) not in {int, float}:
        raise no_overload("-_", value)
    return integer(-value) if type(value) is int else -value


OPERATORS: Mapping[str, Callable[..., Any]] = {
    "_==_": _equal,
    "_!=_": lambda left, right, budget: not _equal(left, right, budget),
    "@in": _contains,
    "_<_": partial(_compare, operator.lt),
    "_<=_": partial(_compare, operator.le),
    "_>_": partial(_compare, operator.gt),
    "_>=_": partial(_compare, operator.ge),
    "-_": _negate,
    **{f"_{symbol}_": partial(_calculate, symbol) for symbol in _ARITHMETIC},
}
"""The operators that evaluate all their operands. Each takes the operands and then the work budget."""
