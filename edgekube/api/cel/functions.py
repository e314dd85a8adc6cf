"""
Kubernetes' CEL functions, besides the standard ones (k8s.io/apiserver/pkg/cel/library).

Receivers come first: `'a b'.split(' ')` calls `split('a b', ' ')`. Quantities are maps with their
amount in nanos.
"""

import re
from collections.abc import Callable, Mapping
from datetime import timedelta
from itertools import islice, pairwise
from typing import Any

from edgekube.api import quantity
from edgekube.api.cel import (
    addresses,
    comprehensions,
    lists,
    namespaced_functions,
    optionals,
    regex_find,
    standard,
)

NANO = 10**9
PRECISION_LENGTH = 4
"""Characters of a precision (`.999`)."""
_ESCAPES = {
    ord(plain): f"\\{letter}" for plain, letter in zip('\a\b\f\n\r\t\v\\"', 'abfnrtv\\"', strict=True)
}


def _split(text: str, separator: str, limit: int = -1) -> list[str]:
    if limit == 0:
        return []
    parts = list(text) if separator == "" else text.split(separator, -1 if limit < 0 else limit - 1)
    if separator == "" and 0 < limit < len(parts):
        return [*parts[: limit - 1], "".join(parts[limit - 1 :])]
    return parts


def _substring(text: str, start: int, end: int | None = None) -> str:
    stop = len(text) if end is None else end
    if not 0 <= start <= stop <= len(text):
        raise ValueError(f"index out of range: {start}, {stop}")
    return text[start:stop]


def _char_at(text: str, index: int) -> str:
    if not 0 <= index <= len(text):
        raise ValueError(f"index out of range: {index}")
    return text[index : index + 1]


def _index_of(where: Any, what: Any, start: int = 0) -> int:
    if isinstance(where, str):
        return where.find(what, start)
    return next((number for number, item in enumerate(where) if item == what), -1)


def _last_index_of(where: Any, what: Any, last: int | None = None) -> int:
    if isinstance(where, str):
        # rfind() may take quadratic time.
        text = where if last is None else where[: last + len(what)]
        found = text[::-1].find(what[::-1])
        return found if found < 0 else len(text) - found - len(what)
    return max((number for number, item in enumerate(where) if item == what), default=-1)


def _replace(text: str, old: str, new: str, limit: int = -1) -> str:
    return text.replace(old, new, limit)


def _format(text: str, values: list[Any]) -> str:
    left = iter(values)

    def verb(match: re.Match[str]) -> str:
        if match[2] == "%":
            return "%"
        if match[1] and len(match[1]) > PRECISION_LENGTH:
            raise ValueError("format: precision is too large")
        return _verbs[match[2]](next(left), int(match[1][1:]) if match[1] else 6)

    try:
        return re.sub(r"%(\.\d+)?([sdfebxXo%])", verb, text)
    except StopIteration as error:
        raise ValueError("format: too few arguments") from error


_verbs: Mapping[str, Callable[[Any, int], str]] = {
    "s": lambda value, _: _text(value),
    "d": lambda value, _: str(int(value)),
    "f": lambda value, digits: f"{float(value):.{digits}f}",
    "e": lambda value, digits: f"{float(value):.{digits}e}",
    "b": lambda value, _: f"{int(value):b}",
    "o": lambda value, _: f"{int(value):o}",
    "x": lambda value, _: value.encode().hex() if isinstance(value, str) else f"{int(value):x}",
    "X": lambda value, _: value.encode().hex().upper() if isinstance(value, str) else f"{int(value):X}",
}


def _text(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, (list, tuple)):
        return "[" + ", ".join(map(_text, value)) + "]"
    return "null" if value is None else str(value)


def _find(text: str, pattern: str) -> str:
    return next(regex_find.find_matches(text, pattern), "")


def _find_all(text: str, pattern: str, limit: int = -1) -> list[str]:
    return list(islice(regex_find.find_matches(text, pattern), None if limit < 0 else limit))


def _sum(values: list[Any]) -> Any:
    if values and isinstance(values[0], timedelta):
        return sum(values, timedelta())
    return sum(values)


def _least(*values: Any) -> Any:
    return min(values[0] if len(values) == 1 and isinstance(values[0], list) else values)


def _most(*values: Any) -> Any:
    return max(values[0] if len(values) == 1 and isinstance(values[0], list) else values)


def _is_sorted(values: list[Any]) -> bool:
    return all(left <= right for left, right in pairwise(values))


def _quantity(text: str) -> dict[str, str]:
    # Billionths, as text: 10Gi of them is more than CEL's integers hold.
    return {"quantity": str(int(quantity.parse(text) * NANO))}


def _tries(parse: Callable[[str], Any]) -> Callable[[str], bool]:
    def check(text: str) -> bool:
        try:
            parse(text)
        except (ValueError, quantity.InvalidQuantity):
            return False
        return True

    return check


def _amount(value: Any) -> Any:
    """Return what a quantity or a version is compared by."""
    if not isinstance(value, dict):
        return value * NANO
    return int(value["quantity"]) if "quantity" in value else next(iter(value.values()))


def _whole(value: dict[str, int]) -> int:
    amount, rest = divmod(int(value["quantity"]), NANO)
    if rest:
        raise ValueError("cannot convert value to integer")
    return amount


def _compare(left: Any, right: Any) -> int:
    one = _amount(left)
    other = _amount(right)
    return int(one > other) - int(one < other)


FUNCTIONS: Mapping[str, Callable[..., Any]] = {
    **namespaced_functions.FUNCTIONS,
    **optionals.FUNCTIONS,
    **comprehensions.FUNCTIONS,
    **addresses.FUNCTIONS,
    **lists.FUNCTIONS,
    **standard.FUNCTIONS,
    "lowerAscii": lambda text: text.encode().lower().decode(),
    "upperAscii": lambda text: text.encode().upper().decode(),
    "strings_quote": lambda text: f'"{text.translate(_ESCAPES)}"',
    "trim": lambda text: text.strip(),
    "split": _split,
    "join": lambda parts, separator="": separator.join(parts),
    "replace": _replace,
    "substring": _substring,
    "charAt": _char_at,
    "indexOf": _index_of,
    "lastIndexOf": _last_index_of,
    "reverse": lambda value: value[::-1],
    "format": _format,
    "find": _find,
    "findAll": _find_all,
    "sum": _sum,
    "min": _least,
    "max": _most,
    "isSorted": _is_sorted,
    "quantity": _quantity,
    "isQuantity": _tries(quantity.parse),
    "asInteger": _whole,
    "asApproximateFloat": lambda value: int(value["quantity"]) / NANO,
    "isInteger": lambda value: int(value["quantity"]) % NANO == 0,
    "sign": lambda value: _compare(value, 0),
    "add": lambda a, b: {"quantity": str(_amount(a) + _amount(b))},
    "sub": lambda a, b: {"quantity": str(_amount(a) - _amount(b))},
    "compareTo": _compare,
    "isGreaterThan": lambda a, b: _compare(a, b) > 0,
    "isLessThan": lambda a, b: _compare(a, b) < 0,
    "isURL": _tries(addresses.parse_url),
    "isIP": _tries(addresses.parse_ip),
    "isCIDR": _tries(addresses.parse_cidr),
}
