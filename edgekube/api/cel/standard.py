"""The standard functions of CEL (CEL language definition, "Standard Definitions") and of its optionals."""

from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any

from edgekube.api.cel.values import TYPE_NAMES, CelError, OptionalValue, TypeValue, UInt, integer
from edgekube.api.cron import named_time_zone
from edgekube.lib.clock import parse_datetime
from edgekube.lib.formats.duration import parse_duration

_DURATION_PARTS = {"getHours": 3600, "getMinutes": 60, "getSeconds": 1, "getMilliseconds": 0.001}
_BOOLS = {
    **dict.fromkeys((True, "1", "t", "T", "true", "True", "TRUE"), True),
    **dict.fromkeys((False, "0", "f", "F", "false", "False", "FALSE"), False),
}
TIME_PARTS: Mapping[str, Callable[[datetime], int]] = {
    "getFullYear": lambda time: time.year,
    "getMonth": lambda time: time.month - 1,
    "getDate": lambda time: time.day,
    "getDayOfMonth": lambda time: time.day - 1,
    "getDayOfWeek": lambda time: time.isoweekday() % 7,
    "getDayOfYear": lambda time: time.timetuple().tm_yday - 1,
    "getHours": lambda time: time.hour,
    "getMinutes": lambda time: time.minute,
    "getSeconds": lambda time: time.second,
    "getMilliseconds": lambda time: time.microsecond // 1000,
}


def _time_part(name: str, time: datetime | timedelta, zone: str = "") -> int:
    if isinstance(time, timedelta):
        return int(time / timedelta(seconds=_DURATION_PARTS[name]))
    if ":" not in zone:
        return TIME_PARTS[name](time.astimezone(named_time_zone(zone)))
    offset = zone if zone[0] in "+-" else f"+{zone}"
    return TIME_PARTS[name](time.astimezone(datetime.strptime(offset, "%z").tzinfo))


def _string(value: Any) -> str:
    if isinstance(value, (bool, int, float)):
        return str(value).lower().removesuffix(".0")
    if isinstance(value, timedelta):
        return f"{value.total_seconds():f}".rstrip("0").rstrip(".") + "s"
    if isinstance(value, datetime):
        text = value.isoformat(timespec="microseconds")
        return text[:-6].rstrip("0").rstrip(".") + text[-6:].replace("+00:00", "Z")
    return value if isinstance(value, str) else bytes.decode(value)


def _duration(value: Any) -> timedelta:
    if isinstance(value, timedelta):
        return value
    sign = -1 if value.startswith("-") else 1
    return sign * timedelta(seconds=parse_duration(value[value.startswith(("-", "+")) :]))


def _timestamp(value: Any) -> datetime:
    if isinstance(value, int):
        return datetime.fromtimestamp(0, UTC) + timedelta(seconds=value)
    return value if isinstance(value, datetime) else parse_datetime(value)


def _value(optional: OptionalValue) -> Any:
    if not optional.values:
        raise CelError("optional.none() dereference")
    return optional.values[0]


FUNCTIONS: Mapping[str, Callable[..., Any]] = {
    "size": len,
    "contains": str.__contains__,
    "startsWith": str.startswith,
    "endsWith": str.endswith,
    "type": lambda value: TypeValue(TYPE_NAMES[type(value)]),
    "dyn": lambda value: value,
    "bool": _BOOLS.__getitem__,
    "int": lambda value: int(value.timestamp() if isinstance(value, datetime) else value),
    "uint": lambda value: integer(int(value), UInt),
    "double": float,
    "string": _string,
    "bytes": lambda value: value if isinstance(value, bytes) else value.encode(),
    "duration": _duration,
    "timestamp": _timestamp,
    **{name: partial(_time_part, name) for name in TIME_PARTS},
    "optional.of": lambda value: OptionalValue((value,)),
    "optional.ofNonZeroValue": lambda value: OptionalValue((value,) if value else ()),
    "optional.none": lambda: OptionalValue(()),
    "hasValue": lambda optional: len(optional.values) > 0,
    "value": _value,
}
