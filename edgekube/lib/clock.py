"""Wall-clock time, and the RFC 3339 timestamps in which the Kubernetes API records it.

A time is either Unix seconds or a datetime with a time zone. An unset time is 0 in Unix seconds and
the empty string in an API object. Formatting 0 therefore gives "", and `parse_time` converts "" to 0.
"""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from time import localtime, struct_time, tzset

Clock = Callable[[], float]
"""A function that returns the current time in seconds, such as `time.time`. Tests pass a virtual clock."""
ParseTime = Callable[[str], float]
"""A function that converts a timestamp to Unix seconds in the way that `parse_time` does."""
EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def utcnow() -> datetime:
    """Return the current time in UTC."""
    return datetime.now(UTC)


def local_time(seconds: float) -> struct_time:
    """Convert Unix seconds to the machine's current time zone, even if that has changed since startup."""
    tzset()  # localtime_r(3) reads the zone only once.
    return localtime(seconds)


def utc_datetime(seconds: float) -> datetime:
    """Convert Unix seconds to a time in UTC. `datetime.fromtimestamp` ends in 2038 with a 32-bit time_t.

    Raises:
        ValueError: The time is outside the years 1 to 9999.
    """
    try:
        return EPOCH + timedelta(seconds=seconds)
    except OverflowError as error:
        raise ValueError(f"the time {seconds} is out of range") from error


def format_time(time: float | datetime) -> str:
    """Format a time as a metav1.Time, such as `2026-01-31T12:00:00Z`. Return "" for 0, which means unset."""
    return _format(time, "seconds")


def format_micro_time(time: float | datetime) -> str:
    """Format a time as a metav1.MicroTime, such as `2026-01-31T12:00:00.000000Z`. Return "" for 0."""
    return _format(time, "microseconds")


def _format(time: float | datetime, precision: str) -> str:
    if not time:
        return ""
    in_utc = time.astimezone(UTC) if isinstance(time, datetime) else utc_datetime(time)
    return in_utc.isoformat(timespec=precision).removesuffix("+00:00") + "Z"


def parse_datetime(text: str) -> datetime:
    """Parse an RFC 3339 timestamp. Digits beyond microseconds are dropped.

    Raises:
        ValueError: The text is empty, is malformed, or has neither `Z` nor a UTC offset.
    """
    time = datetime.fromisoformat(text)
    if time.tzinfo is None:
        raise ValueError(f"timestamp {text!r} has no UTC offset")
    return time


def parse_time(text: str) -> float:
    """Convert an RFC 3339 timestamp to Unix seconds.

    An empty or invalid timestamp counts as unset and yields 0, so that one damaged field cannot stop
    a control loop. Use `parse_datetime` where an invalid timestamp must be reported.
    """
    try:
        return parse_datetime(text).timestamp()
    except ValueError:
        return 0.0
