"""The argument and result types of CEL's operators and functions (cel-go common/stdlib and ext)."""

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
Overload = tuple[str, str, str]
"""The type names of the left operand, the right operand and the result."""


def _same_type_overloads(*names: str) -> tuple[Overload, ...]:
    """Return one binary operator overload for each named CEL type.

    In each overload, both operands and the result have that same type.
    """
    return tuple((name, name, name) for name in names)


_COMPARISONS: tuple[Overload, ...] = (
    *((name, name, "bool") for name in _ORDERED),
    *((one, other, "bool") for one in _NUMBERS for other in _NUMBERS if one != other),
)
_BINARY_OVERLOADS: Mapping[str, Sequence[Overload]] = {
    "_+_": (
        *_same_type_overloads(*_NUMBERS, "string", "bytes", "duration"),
        ("timestamp", "duration", "timestamp"),
        ("duration", "timestamp", "timestamp"),
    ),
    "_-_": (
        *_same_type_overloads(*_NUMBERS, "duration"),
        ("timestamp", "duration", "timestamp"),
        ("timestamp", "timestamp", "duration"),
    ),
    "_*_": _same_type_overloads(*_NUMBERS),
    "_/_": _same_type_overloads(*_NUMBERS),
    "_%_": _same_type_overloads("int", "uint"),
    "_<_": _COMPARISONS,
    "_<=_": _COMPARISONS,
    "_>_": _COMPARISONS,
    "_>=_": _COMPARISONS,
    "_&&_": _same_type_overloads("bool"),
    "_||_": _same_type_overloads("bool"),
}


def is_assignable(one: CelType, other: CelType) -> bool:
    """Return whether two CEL types are compatible, so that one can be used in place of the other."""
    if one.open or other.open:
        return True
    if "null" in {one.name, other.name}:
        rest = other if one.name == "null" else one
        return rest.name == "null" or rest.name in _NULLABLE or rest.read is not None
    if one.read is not None and other.read is not None:
        return True
    return one.name == other.name and all(map(is_assignable, one.of, other.of))


def _binary_result_type(name: str, left: CelType, right: CelType) -> CelType | None:
    """Return the result type of a binary operator, or None if no overload matches."""
    results = {
        result
        for one, other, result in _BINARY_OVERLOADS[name]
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


def _contains(item: CelType, container: CelType) -> CelType | None:
    if container.open:
        return BOOL
    return BOOL if container.name in {"list", "map"} and is_assignable(item, container.of[0]) else None


def _item(container: CelType, key: CelType) -> CelType | None:
    if container.open:
        return container
    if container.name == "list":
        return container.of[0] if is_assignable(key, INT) else None
    if container.name == "map":
        return container.of[1] if is_assignable(key, container.of[0]) else None
    return UNKNOWN if container.name == "optional" else None


def _conditional(condition: CelType, one: CelType, other: CelType) -> CelType | None:
    if not (is_assignable(condition, BOOL) and is_assignable(one, other)):
        return None
    return one if one == other and one.read is None else UNKNOWN


def _not(value: CelType) -> CelType | None:
    return BOOL if is_assignable(value, BOOL) else None


def _minus(value: CelType) -> CelType | None:
    return value if value.open or value.name in {"int", "double"} else None


_OTHER_OPERATORS: Mapping[str, Callable[..., CelType | None]] = {
    "_==_": _equal,
    "_!=_": _equal,
    "@in": _contains,
    "_[_]": _item,
    "_?_:_": _conditional,
    "!_": _not,
    "-_": _minus,
}


def operator_type(name: str, operands: Sequence[CelType]) -> CelType | None:
    """Return a CEL operator's result type, or None if it does not accept these operand types."""
    if name in _BINARY_OVERLOADS:
        return _binary_result_type(name, *operands)
    return _OTHER_OPERATORS[name](*operands) if name in _OTHER_OPERATORS else UNKNOWN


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
"""The result type of each function."""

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
"""The receiver types that each method accepts, and its result type."""
