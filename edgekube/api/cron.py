"""Parses and evaluates the cron schedules of CronJobs.

A schedule has five fields with names, ranges and steps, or is a macro such as `@daily` or `@every 1h30m`.
Times are Unix times in seconds.

Daylight saving changes are handled as in robfig/cron, which Kubernetes uses. A job does not run at a local
time that is skipped, and runs twice at a local time that is repeated.
"""

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, tzinfo
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.duration import parse_duration

SEARCH_YEARS = 5
"""The number of years to search for a matching time.

`0 0 30 2 *` never matches. `0 0 29 2 *` can take four years, or eight around the year 2100.
"""
MAX_DIGITS = 9
"""The maximum number of digits of a number in a field."""
MAX_LENGTH = 1024
"""The maximum length of a schedule. Listing every value of every field takes half of this."""
MINUTE = 60.0
MONTHS = ("jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec")
WEEKDAYS = ("sun", "mon", "tue", "wed", "thu", "fri", "sat")
MACROS = {
    "@yearly": "0 0 1 1 *",
    "@annually": "0 0 1 1 *",
    "@monthly": "0 0 1 * *",
    "@weekly": "0 0 * * 0",
    "@daily": "0 0 * * *",
    "@midnight": "0 0 * * *",
    "@hourly": "0 * * * *",
}
STARS = frozenset({"*", "?", "*/1", "?/1"})
_ZONE = re.compile(r"[A-Za-z0-9_+-]{1,32}(?:/[A-Za-z0-9_+-]{1,32}){0,2}")


class CronError(EdgekubeError, ValueError):
    """A cron schedule cannot be parsed."""


class UnknownTimeZone(CronError):
    """The time zone of a schedule does not exist."""


@dataclass(frozen=True, slots=True)
class _Field:
    name: str
    low: int
    high: int
    names: Sequence[str] = ()


_FIELDS = (
    _Field("minute", 0, 59),
    _Field("hour", 0, 23),
    _Field("day of month", 1, 31),
    _Field("month", 1, 12, ("", *MONTHS)),
    _Field("day of week", 0, 6, WEEKDAYS),
)


@dataclass(frozen=True, slots=True)
class Fields:
    """The allowed values of the five cron fields.

    `any_day` and `any_weekday` are True if the corresponding field is `*`.
    """

    minutes: frozenset[int]
    hours: frozenset[int]
    days: frozenset[int]
    months: frozenset[int]
    weekdays: frozenset[int]
    any_day: bool
    any_weekday: bool

    def on_day(self, day: datetime) -> bool:
        """Return whether the schedule matches a day.

        If both the day of the month and the weekday are restricted, a match of either one is enough.
        """
        monthly = day.day in self.days
        weekly = day.isoweekday() % 7 in self.weekdays
        return monthly and weekly if self.any_day or self.any_weekday else monthly or weekly


@dataclass(frozen=True, slots=True)
class Schedule:
    """A parsed cron schedule.

    A five-field schedule is stored in `fields` and is evaluated in the time zone `zone`. For an `@every`
    schedule, `fields` is None and `every` is the interval in seconds.
    """

    fields: Fields | None
    zone: tzinfo = UTC
    every: float = 0.0

    def next(self, after: float) -> float | None:
        """Return the first scheduled time after `after`, or None if there is none within five years."""
        if self.fields is None:
            return float(int(after)) + self.every
        return _search(self.fields, self.zone, (after // MINUTE + 1) * MINUTE, _forward)

    def latest(self, after: float, until: float) -> float | None:
        """Return the last scheduled time in the interval (after, until], or None if there is none."""
        if self.fields is None:
            start = float(int(after))
            runs = (until - start) // self.every
            return start + runs * self.every if runs >= 1 else None
        found = _search(self.fields, self.zone, until // MINUTE * MINUTE, _backward)
        return found if found is not None and found > after else None


def parse(text: str, zone: str = "", *, local: tzinfo = UTC) -> Schedule:
    """Parse a cron schedule.

    Args:
        text: The schedule. A `TZ=` or `CRON_TZ=` prefix overrides `zone`.
        zone: The IANA name of the time zone, or "" to use `local`.
        local: The default time zone.

    Raises:
        CronError: The schedule or the time zone is invalid.
    """
    if len(text) > MAX_LENGTH:
        raise CronError(f"must have at most {MAX_LENGTH} characters")
    time_zone = named_time_zone(zone) if zone else local
    text = text.strip()
    if text.startswith(("TZ=", "CRON_TZ=")):
        zone_prefix, _, text = text.partition(" ")
        time_zone = named_time_zone(zone_prefix.partition("=")[2])
        text = text.strip()
    if text.startswith("@every "):
        return Schedule(None, time_zone, _duration(text.removeprefix("@every ").strip()))
    if text.startswith("@"):
        if text not in MACROS:
            raise CronError(f"unrecognized descriptor: {text}")
        text = MACROS[text]
    parts = text.split()
    if len(parts) != len(_FIELDS):
        raise CronError(f"expected exactly 5 fields, found {len(parts)}: [{' '.join(parts)}]")
    minutes, hours, days, months, weekdays = (_values(w, f) for w, f in zip(parts, _FIELDS, strict=True))
    starred = [any(part in STARS for part in parts[i].split(",")) for i in (2, 4)]
    return Schedule(Fields(minutes, hours, days, months, weekdays, *starred), time_zone)


def named_time_zone(name: str) -> tzinfo:
    """Return the time zone with this IANA name, or UTC for "". Raise CronError if it is unknown."""
    if not name:
        return UTC
    if _ZONE.fullmatch(name) is None:
        # Check the name first, because zoneinfo uses it as a file path and as a Python package name.
        raise UnknownTimeZone(f"unknown time zone {name}")
    try:
        return ZoneInfo(name)
    except (ZoneInfoNotFoundError, ValueError, OSError) as error:
        raise UnknownTimeZone(f"unknown time zone {name}") from error


def _duration(text: str) -> float:
    """Return the interval of an `@every` schedule, rounded down to whole seconds and at least one second."""
    try:
        seconds = parse_duration(text)
    except ValueError as error:
        raise CronError(f"failed to parse duration @every {text}") from error
    return max(1.0, float(int(seconds)))


def _values(text: str, field: _Field) -> frozenset[int]:
    return frozenset(value for part in text.split(",") for value in _range(part, field))


def _range(text: str, field: _Field) -> Sequence[int]:
    span, slash, step_text = text.partition("/")
    if span in {"*", "?"}:
        low = field.low
        high = field.high
    else:
        first, dash, last = span.partition("-")
        low = _number(first, field)
        high = _number(last, field) if dash else field.high if slash else low
    step = 1
    if slash and not (
        step_text.isascii()
        and step_text.isdigit()
        and len(step_text) <= MAX_DIGITS
        and (step := int(step_text))
    ):
        raise CronError(f"step of range should be a positive number: {text}")
    if low < field.low:
        raise CronError(f"beginning of range ({low}) below minimum ({field.low}): {text}")
    if high > field.high:
        raise CronError(f"end of range ({high}) above maximum ({field.high}): {text}")
    if low > high:
        raise CronError(f"beginning of range ({low}) beyond end of range ({high}): {text}")
    return range(low, high + 1, step)


def _number(text: str, field: _Field) -> int:
    if text.isascii() and text.isdigit() and len(text) <= MAX_DIGITS:
        return int(text)
    if text and text.lower() in field.names:
        return field.names.index(text.lower())
    raise CronError(f"failed to parse int from {text}: {field.name}")


@dataclass(frozen=True, slots=True)
class _Direction:
    """A direction in time, forward or backward, in which to search for a scheduled time.

    It holds the functions that step to the adjacent month, day and hour in that direction.
    """

    sign: int
    month: Callable[[datetime], datetime]
    day: Callable[[datetime], datetime]
    hour: Callable[[datetime], float]


def _midnight(day: datetime) -> datetime:
    return day.replace(hour=0, minute=0, second=0, microsecond=0, fold=0)


_forward = _Direction(
    1,
    lambda t: _midnight(t.replace(day=28) + timedelta(days=4)).replace(day=1),
    lambda t: _midnight(t + timedelta(days=1)),
    lambda t: (60 - t.minute) * MINUTE,
)
_backward = _Direction(
    -1,
    lambda t: _midnight(t.replace(day=1)),
    _midnight,
    lambda t: -(t.minute + 1) * MINUTE,
)


def _search(fields: Fields, zone: tzinfo, start: float, direction: _Direction) -> float | None:
    """Find the nearest minute that matches a cron schedule, in the given direction.

    Whole months, days and hours that do not match are skipped.
    """
    now = start
    limit = SEARCH_YEARS * 366 * 86400.0
    while abs(now - start) <= limit:
        local = datetime.fromtimestamp(now, zone)
        if local.month not in fields.months:
            now = _cross_boundary(direction.month(local), now, direction.sign)
        elif not fields.on_day(local):
            now = _cross_boundary(direction.day(local), now, direction.sign)
        elif local.hour not in fields.hours:
            now += direction.hour(local)
        elif local.minute not in fields.minutes:
            now += direction.sign * MINUTE
        else:
            return now
    return None


def _cross_boundary(boundary: datetime, now: float, sign: int) -> float:
    """Return the Unix time at which to continue searching for a cron schedule's run time.

    The search skips a whole month or day that does not match the schedule. `boundary` is the local midnight
    to skip to. A forward search (`sign` > 0) continues at that midnight. A backward search continues one
    minute before it.
    """
    instant = boundary.timestamp()
    if sign > 0:
        # If a clock change skips midnight, the timestamp of that midnight is at or after the change.
        return instant if instant > now else now + MINUTE
    return min(instant, now) - MINUTE


def job_name(cron_job: str, due: float) -> str:
    """Return the name of the Job for the run that is scheduled at Unix time `due`.

    The name depends only on the CronJob and that time, so no run can start twice.
    """
    return f"{cron_job}-{int(due // 60)}"
