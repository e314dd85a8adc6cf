"""Correct the timestamps in API objects after the wall clock has jumped.

A board without a real-time clock boots with an old time, which NTP later corrects. A timestamp that was
written one second ago can then appear to be a day old. This module detects each jump by comparing the wall
clock with the monotonic clock, and shifts earlier timestamps by the same amount.
"""

from dataclasses import dataclass

from edgekube.lib.clock import Clock, parse_time

STEP_SECONDS = 1.0
"""The threshold for a clock step. A smaller difference is drift, which NTP corrects gradually."""
MAX_ERAS = 16
MAX_FUTURE_TIMES = 4096


@dataclass(slots=True)
class _Era:
    """A period during which the wall clock did not jump.

    `begin` and `end` are seconds on the monotonic clock. `offset` is the wall clock minus the monotonic
    clock.
    """

    begin: float
    end: float
    offset: float


class RecordedTimes:
    """Corrects earlier timestamps for the jumps that the wall clock has made since then.

    `clock` returns Unix seconds, and `tick` returns monotonic seconds.
    """

    def __init__(self, clock: Clock, tick: Clock) -> None:
        self._clock = clock
        self._tick = tick
        now = tick()
        self._eras = [_Era(now, now, clock() - now)]
        self._first_seen: dict[float, float] = {}
        """The monotonic time at which each future timestamp was first read."""

    def now(self) -> float:
        """Return the current Unix time, for use in a new timestamp.

        This also checks whether the wall clock has jumped, so that the timestamp can be corrected later.
        """
        self._current()
        return self._clock()

    def parse(self, text: str) -> float:
        """Convert an RFC 3339 timestamp to Unix seconds, corrected for jumps of the wall clock.

        Return 0.0 for an empty string.
        """
        return self.past(parse_time(text)) if text else 0.0

    def past(self, timestamp: float) -> float:
        """Return the Unix time of a past event, corrected for jumps of the wall clock.

        A timestamp can be in the future if it came from a clock that was ahead, such as a node's clock. In
        that case, return the time at which this method first received the timestamp.
        """
        corrected = self.place(timestamp)
        if timestamp not in self._first_seen:
            if corrected <= self._clock() + STEP_SECONDS:
                return corrected
            if len(self._first_seen) >= MAX_FUTURE_TIMES:
                del self._first_seen[next(iter(self._first_seen))]
            self._first_seen[timestamp] = self._tick()
        return min(corrected, self._first_seen[timestamp] + self.offset())

    def place(self, timestamp: float) -> float:
        """Correct a Unix timestamp for the jumps of the wall clock since it was recorded.

        A timestamp from before this process started is returned unchanged. After a backward jump, the clock
        repeats a period of time. A timestamp within that period is assumed to be from after the jump.
        """
        current = self._current()
        for era in reversed(self._eras):
            if era.begin - STEP_SECONDS <= timestamp - era.offset <= era.end + STEP_SECONDS:
                return timestamp if era is current else timestamp - era.offset + current.offset
        return timestamp

    def offset(self) -> float:
        """Return the wall clock minus the monotonic clock, in seconds.

        The value changes whenever the wall clock jumps.
        """
        return self._current().offset

    def _current(self) -> _Era:
        now = self._tick()
        last = self._eras[-1]
        offset = self._clock() - now
        last_checked = last.end
        last.end = now
        if abs(offset - last.offset) <= STEP_SECONDS:
            last.offset = offset
            return last
        # The step may have happened at any time since the last check.
        self._eras = [*self._eras[1 - MAX_ERAS :], _Era(last_checked, now, offset)]
        return self._eras[-1]
