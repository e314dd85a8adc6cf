"""Standard CEL functions that the third-party CEL library lacks or implements differently.

The behavior follows the CEL language definition. If a function here has the name of a built-in function, the
library calls it only when no built-in overload matches the arguments.
"""

from collections.abc import Callable, Mapping
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any
from zoneinfo import ZoneInfo

SIZE = "__size__"
PRINTABLE = "__printable__"
IN_UTC = "__utc__"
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


def _in_zone(part: Callable[[datetime], int], time: datetime, zone: str) -> int:
    if ":" not in zone:
        return part(time.astimezone(ZoneInfo(zone)))
    offset = zone if zone[0] in "+-" else f"+{zone}"
    return part(time.astimezone(datetime.strptime(offset, "%z").tzinfo))


def _printable(value: Any) -> Any:
    """Prepare a value for CEL's `string()` function.

    Booleans, durations and timestamps are formatted here, because the CEL library rejects them or formats
    them differently from Kubernetes. Other values are returned unchanged.
    """
    if isinstance(value, bool):
        return str(value).lower()
    if isinstance(value, timedelta):
        return f"{value.total_seconds():f}".rstrip("0").rstrip(".") + "s"
    if isinstance(value, datetime):
        text = value.isoformat(timespec="microseconds")
        return text[:-6].rstrip("0").rstrip(".") + text[-6:].replace("+00:00", "Z")
    return value


FUNCTIONS: Mapping[str, Callable[..., Any]] = {
    SIZE: len,  # The library counts the bytes of a string instead of its characters.
    PRINTABLE: _printable,
    # The library reads the parts of a timestamp in its original UTC offset instead of in UTC.
    IN_UTC: lambda value: value.astimezone(UTC) if isinstance(value, datetime) else value,
    "bool": _BOOLS.__getitem__,
    "int": lambda time: int(time.timestamp()),
    "timestamp": lambda seconds: datetime.fromtimestamp(seconds, UTC),
    **{name: partial(_in_zone, part) for name, part in TIME_PARTS.items()},
}
