"""The Python types of CEL values, and the sizes that they count against a work budget.

Most values have the type that JSON decoding gives them. Timestamps and durations are `datetime` and
`timedelta`. Values are never modified, so a list can contain the same value many times without copying it.
"""

from base64 import b64encode
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Any

from edgekube.lib.errors import EdgekubeError
from edgekube.lib.work_budget import BYTES_PER_STEP, WorkBudget

VALUE_BYTES = 64
"""The assumed memory of a list item, a map key or a map value, in addition to its text."""
MAX_CHARACTER_BYTES = 4
"""The memory that Python may need for each character of a string that is not ASCII."""


class CelError(EdgekubeError):
    """A CEL expression cannot be compiled or evaluated."""


class UInt(int):
    """A value of the CEL type `uint`."""

    __slots__ = ()


@dataclass(frozen=True, slots=True)
class OptionalValue:
    """A CEL optional (cel-go's OptionalTypes). `values` has one item or none."""

    values: tuple[Any, ...] = ()


@dataclass(frozen=True, slots=True)
class TypeValue:
    """A CEL type as a value, such as the result of `type(1)`."""

    name: str


TYPE_NAMES: dict[type, str] = {
    bool: "bool",
    int: "int",
    UInt: "uint",
    float: "double",
    str: "string",
    bytes: "bytes",
    list: "list",
    dict: "map",
    type(None): "null_type",
    TypeValue: "type",
    OptionalValue: "optional_type",
    datetime: "google.protobuf.Timestamp",
    timedelta: "google.protobuf.Duration",
}


def optional(value: Any) -> OptionalValue:
    """Wrap a value in a CEL optional. None becomes `optional.none()`."""
    return OptionalValue(() if value is None else (value,))


def no_overload(name: str, *operands: Any) -> CelError:
    """Return the error for an operator or a function that does not accept these operands."""
    return CelError(f"no such overload: {name}({', '.join(TYPE_NAMES[type(each)] for each in operands)})")


def integer(value: int, kind: type[int] = int) -> int:
    """Return a number as an `int` or a `uint`, and raise CelError if it does not fit into 64 bits."""
    if not (0 <= value < 1 << 64 if kind is UInt else -(1 << 63) <= value < 1 << 63):
        raise CelError("integer overflow")
    return kind(value)


def measure(value: Any, budget: WorkBudget) -> int:
    """Return the size of a value in bytes, and charge the steps for reading all of it.

    A part that occurs several times counts each time, because code that copies or encodes the value visits
    it each time.

    Raises:
        BudgetExceeded: The value is larger than the remaining memory.
    """
    size = 0
    pending = [value]
    while pending and size <= budget.memory_bytes:
        item = pending.pop()
        kind = type(item)
        if kind is str or kind is bytes:
            size += len(item) * (1 if kind is bytes or item.isascii() else MAX_CHARACTER_BYTES)
        elif kind is list or kind is dict or kind is OptionalValue:
            parts = item if kind is list else [*item, *item.values()] if kind is dict else item.values
            size += VALUE_BYTES * len(parts)
            pending += parts
    budget.require(memory_bytes=size)
    budget.spend(size // BYTES_PER_STEP)
    return size


def to_json(value: Any) -> Any:
    """Return a copy of a CEL value as a JSON tree. Raise CelError if JSON cannot represent it."""
    if isinstance(value, list):
        return [to_json(item) for item in value]
    if isinstance(value, dict) and all(isinstance(key, str) for key in value):
        return {key: to_json(item) for key, item in value.items()}
    if isinstance(value, bytes):
        return b64encode(value).decode()
    if isinstance(value, datetime):
        return value.isoformat().replace("+00:00", "Z")
    if value is None or isinstance(value, (str, int, float)):
        return int(value) if isinstance(value, UInt) else value
    raise CelError(f"this value of type {TYPE_NAMES[type(value)]} cannot be converted to JSON")
