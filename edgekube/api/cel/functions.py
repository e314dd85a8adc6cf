"""The functions that Kubernetes adds to standard CEL (k8s.io/apiserver/pkg/cel/library).

The receiver of a method is the first argument, so `'a b'.split(' ')` calls `split('a b', ' ')`. A quantity is
represented as a map that holds its amount in billionths.
"""

import re
from collections.abc import Callable, Mapping
from datetime import timedelta
from itertools import pairwise
from typing import Any

from edgekube.api import quantity
from edgekube.api.cel import addresses, lists, namespaced_functions, standard
from edgekube.api.cel.metering import REGEX_FUNCTIONS

NANO = 10**9
MAX_PRECISION_LENGTH = 4
"""The maximum number of characters in the precision of a format specifier, as in `.999`."""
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


def _index_of(container: Any, target: Any, start: int = 0) -> int:
    if isinstance(container, str):
        return container.find(target, start)
    return next((number for number, item in enumerate(container) if item == target), -1)


def _last_index_of(container: Any, target: Any, last: int | None = None) -> int:
    if isinstance(container, str):
        # Search the reversed string, because rfind() can take quadratic time.
        text = container if last is None else container[: last + len(target)]
        found = text[::-1].find(target[::-1])
        return found if found < 0 else len(text) - found - len(target)
    return max((number for number, item in enumerate(container) if item == target), default=-1)


def _replace(text: str, old: str, new: str, limit: int = -1) -> str:
    return text.replace(old, new, limit)


def _format(text: str, values: list[Any]) -> str:
    remaining = iter(values)

    def format_specifier(match: re.Match[str]) -> str:
        if match[2] == "%":
            return "%"
        if match[1] and len(match[1]) > MAX_PRECISION_LENGTH:
            raise ValueError("format: precision is too large in a format specifier. Use fewer digits")
        return _FORMATTERS[match[2]](next(remaining), int(match[1][1:]) if match[1] else 6)

    try:
        return re.sub(r"%(\.\d+)?([sdfebxXo%])", format_specifier, text)
    except StopIteration as error:
        raise ValueError("format: the string has more format specifiers than there are arguments") from error


_FORMATTERS: Mapping[str, Callable[[Any, int], str]] = {
    "s": lambda value, _: _format_value(value),
    "d": lambda value, _: str(int(value)),
    "f": lambda value, digits: f"{float(value):.{digits}f}",
    "e": lambda value, digits: f"{float(value):.{digits}e}",
    "b": lambda value, _: f"{int(value):b}",
    "o": lambda value, _: f"{int(value):o}",
    "x": lambda value, _: value.encode().hex() if isinstance(value, str) else f"{int(value):x}",
    "X": lambda value, _: value.encode().hex().upper() if isinstance(value, str) else f"{int(value):X}",
}


def _format_value(value: Any) -> str:
    if isinstance(value, bool):
        return "true" if value else "false"
    if isinstance(value, (list, tuple)):
        return "[" + ", ".join(map(_format_value, value)) + "]"
    return "null" if value is None else str(value)


def _sum(values: list[Any]) -> Any:
    if values and isinstance(values[0], timedelta):
        return sum(values, timedelta())
    return sum(values)


def _min(*values: Any) -> Any:
    return min(values[0] if len(values) == 1 and isinstance(values[0], list) else values)


def _max(*values: Any) -> Any:
    return max(values[0] if len(values) == 1 and isinstance(values[0], list) else values)


def _is_sorted(values: list[Any]) -> bool:
    return all(left <= right for left, right in pairwise(values))


def _quantity(text: str) -> dict[str, str]:
    # The amount in billionths is stored as a string, because 10Gi would overflow a CEL integer.
    try:
        return {"quantity": str(int(quantity.parse(text) * NANO))}
    except quantity.InvalidQuantity as error:
        raise ValueError(str(error)) from error


def _validity_check(parse: Callable[[str], Any]) -> Callable[[str], bool]:
    """Return a function that checks whether `parse` accepts a string."""

    def check(text: str) -> bool:
        try:
            parse(text)
        except (ValueError, quantity.InvalidQuantity):
            return False
        return True

    return check


def _amount(value: Any) -> Any:
    """Convert a CEL quantity or semantic version to a value that Python can compare."""
    if isinstance(value, int):
        return value * NANO
    return int(value["quantity"]) if "quantity" in value else next(iter(value.values()))


def _as_integer(value: dict[str, int]) -> int:
    amount, rest = divmod(int(value["quantity"]), NANO)
    if rest:
        raise ValueError("cannot convert value to integer")
    return amount


def _compare(left: Any, right: Any) -> int:
    left_amount = _amount(left)
    right_amount = _amount(right)
    return int(left_amount > right_amount) - int(left_amount < right_amount)


FUNCTIONS: Mapping[str, Callable[..., Any]] = {
    **namespaced_functions.FUNCTIONS,
    **REGEX_FUNCTIONS,
    **addresses.FUNCTIONS,
    **lists.FUNCTIONS,
    **standard.FUNCTIONS,
    "lowerAscii": lambda text: text.encode().lower().decode(),
    "upperAscii": lambda text: text.encode().upper().decode(),
    "strings.quote": lambda text: f'"{text.translate(_ESCAPES)}"',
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
    "sum": _sum,
    "min": _min,
    "max": _max,
    "isSorted": _is_sorted,
    "quantity": _quantity,
    "isQuantity": _validity_check(quantity.parse),
    "asInteger": _as_integer,
    "asApproximateFloat": lambda value: int(value["quantity"]) / NANO,
    "isInteger": lambda value: int(value["quantity"]) % NANO == 0,
    "sign": lambda value: _compare(value, 0),
    "add": lambda a, b: {"quantity": str(_amount(a) + _amount(b))},
    "sub": lambda a, b: {"quantity": str(_amount(a) - _amount(b))},
    "compareTo": _compare,
    "isGreaterThan": lambda a, b: _compare(a, b) > 0,
    "isLessThan": lambda a, b: _compare(a, b) < 0,
    "isURL": _validity_check(addresses.parse_url),
    "isIP": _validity_check(addresses.parse_ip),
    "isCIDR": _validity_check(addresses.parse_cidr),
}
