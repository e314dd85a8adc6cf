"""Overloads of CEL's operators and functions: argument and result types (cel-go common/stdlib and ext)."""

from collections.abc import Callable, Mapping, Sequence

from edgekube.api.cel.cel_types import (
    BOOL,
    DOUBLE,
    DURATION,
    DYN,
    INT,
    STRING,
    TIMESTAMP,
    UINT,
    UNKNOWN,
    CelType,
    list_of,
)

_NUMBERS = ("int", "uint", "double")
_ORDERED = ("bool", *_NUMBERS, "string", "bytes", "timestamp", "duration")
_NULLABLE = frozenset({"timestamp", "duration", "optional"})
Row = tuple[str, str, str]
"""Left side, right side, result."""


def _alike(*names: str) -> tuple[Row, ...]:
    return tuple((name, name, name) for name in names)


_COMPARED: tuple[Row, ...] = (
    *((name, name, "bool") for name in _ORDERED),
    *((one, other, "bool") for one in _NUMBERS for other in _NUMBERS if one != other),
)
_ROWS: Mapping[str, Sequence[Row]] = {
    "_+_": (
        *_alike(*_NUMBERS, "string", "bytes", "duration"),
        ("timestamp", "duration", "timestamp"),
        ("duration", "timestamp", "timestamp"),
    ),
    "_-_": (
        *_alike(*_NUMBERS, "duration"),
        ("timestamp", "duration", "timestamp"),
        ("timestamp", "timestamp", "duration"),
    ),
    "_*_": _alike(*_NUMBERS),
    "_/_": _alike(*_NUMBERS),
    "_%_": _alike("int", "uint"),
    "_<_": _COMPARED,
    "_<=_": _COMPARED,
    "_>_": _COMPARED,
    "_>=_": _COMPARED,
    "_&&_": _alike("bool"),
    "_||_": _alike("bool"),
}


def is_assignable(one: CelType, other: CelType) -> bool:
    """Whether two values may be of one type."""
    if one.open or other.open:
        return True
    if "null" in {one.name, other.name}:
        rest = other if one.name == "null" else one
        return rest.name == "null" or rest.name in _NULLABLE or rest.read is not None
    if one.read is not None and other.read is not None:
        return True
    return one.name == other.name and all(map(is_assignable, one.of, other.of))


def _rows(name: str, left: CelType, right: CelType) -> CelType | None:
    results = {
        result
        for one, other, result in _ROWS[name]
        if (left.open or left.name == one) and (right.open or right.name == other)
    }
    if name == "_+_" and all(side.open or side.name == "list" for side in (left, right)):
        if not (left.open or right.open):
            return (left if left.of[0].certain else right) if is_assignable(left, right) else None
        results.add("list")
    if not results:
        return None
    if len(results) == 1 and results != {"list"}:
        return CelType(results.pop())
    return DYN if left.certain and right.certain else UNKNOWN


def _equal(left: CelType, right: CelType) -> CelType | None:
    return BOOL if is_assignable(left, right) else None


def _contains(item: CelType, within: CelType) -> CelType | None:
    if within.open:
        return BOOL
    return BOOL if within.name in {"list", "map"} and is_assignable(item, within.of[0]) else None


def _item(within: CelType, key: CelType) -> CelType | None:
    if within.open:
        return within
    if within.name == "list":
        return within.of[0] if is_assignable(key, INT) else None
    if within.name == "map":
        return within.of[1] if is_assignable(key, within.of[0]) else None
    return UNKNOWN if within.name == "optional" else None


def _choice(condition: CelType, one: CelType, other: CelType) -> CelType | None:
    if not (is_assignable(condition, BOOL) and is_assignable(one, other)):
        return None
    return one if one == other and one.read is None else UNKNOWN


def _not(value: CelType) -> CelType | None:
    return BOOL if is_assignable(value, BOOL) else None


def _minus(value: CelType) -> CelType | None:
    return value if value.open or value.name in {"int", "double"} else None


_OTHERS: Mapping[str, Callable[..., CelType | None]] = {
    "_==_": _equal,
    "_!=_": _equal,
    "@in": _contains,
    "_[_]": _item,
    "_?_:_": _choice,
    "!_": _not,
    "-_": _minus,
}


def operator_type(name: str, sides: Sequence[CelType]) -> CelType | None:
    """Return what an operator gives; None when it does not take these."""
    if name in _ROWS:
        return _rows(name, *sides)
    return _OTHERS[name](*sides) if name in _OTHERS else UNKNOWN


FUNCTIONS: Mapping[str, CelType] = {
    "size": INT,
    "int": INT,
    "uint": UINT,
    "double": DOUBLE,
    "string": STRING,
    "bool": BOOL,
    "dyn": DYN,
    "duration": DURATION,
    "timestamp": TIMESTAMP,
    "isQuantity": BOOL,
    "isURL": BOOL,
    "isIP": BOOL,
    "isCIDR": BOOL,
}
"""What functions give."""

_TEXT = ("string",)
_TIMES = ("timestamp", "duration")
METHODS: Mapping[str, tuple[Sequence[str], CelType]] = {
    "size": (("string", "bytes", "list", "map"), INT),
    **dict.fromkeys(("startsWith", "endsWith", "matches"), (_TEXT, BOOL)),
    **dict.fromkeys(("lowerAscii", "upperAscii", "trim", "replace", "substring", "charAt"), (_TEXT, STRING)),
    "split": (_TEXT, list_of(STRING)),
    "findAll": (_TEXT, list_of(STRING)),
    "find": (_TEXT, STRING),
    "join": (("list",), STRING),
    "isSorted": (("list",), BOOL),
    "indexOf": (("string", "list"), INT),
    "lastIndexOf": (("string", "list"), INT),
    **dict.fromkeys(("getHours", "getMinutes", "getSeconds", "getMilliseconds"), (_TIMES, INT)),
    **dict.fromkeys(
        ("getFullYear", "getMonth", "getDate", "getDayOfMonth", "getDayOfWeek", "getDayOfYear"),
        (("timestamp",), INT),
    ),
}
"""What methods are called on, and what they give."""
