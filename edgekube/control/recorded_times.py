"""
Times that objects hold, on a clock that is set while we run.

A board without a clock of its own boots with yesterday's time, and NTP corrects it: what was written a second ago
then seems a day old. So each step of the wall clock is remembered, told by the monotonic one.
"""

from dataclasses import dataclass

from edgekube.lib.clock import Clock, parse_time

STEP_SECONDS = 1.0
"""Less is drift, which NTP corrects without a step."""
MAX_ERAS = 16
MAX_FUTURE_TIMES = 4096


@dataclass(slots=True)
class _Era:
    """A time without steps: monotonic seconds from and to, and how far the wall clock was ahead of them."""

    begin: float
    end: float
    offset: float


class RecordedTimes:
    """Places times that were written while we run on the clock as it is now; `tick` are monotonic seconds."""

    def __init__(self, clock: Clock, tick: Clock) -> None:
        self._clock = clock
        self._tick = tick
        now = tick()
        self._eras = [_Era(now, now, clock() - now)]
        self._first_seen: dict[float, float] = {}
        """When times that lay in the future were first read (monotonic seconds)."""

    def now(self) -> float:
        """Return the time, to be recorded: how the clock is set is remembered."""
        self._current()
        return self._clock()

    def parse(self, text: str) -> float:
        """Return `past` of an RFC 3339 time; 0.0 for no time."""
        return self.past(parse_time(text)) if text else 0.0

    def past(self, told: float) -> float:
        """
        Return the Unix seconds that the clock, as it is set now, showed when something happened at `told`.

        A time in the future is of a clock that is or was ahead, a node's perhaps: it counts from when it was first read.
        """
        placed = self.place(told)
        if told not in self._first_seen:
            if placed <= self._clock() + STEP_SECONDS:
                return placed
            if len(self._first_seen) >= MAX_FUTURE_TIMES:
                del self._first_seen[next(iter(self._first_seen))]
            self._first_seen[told] = self._tick()
        return min(placed, self._first_seen[told] + self.offset())

    def place(self, told: float) -> float:
        """Return Unix seconds on the clock as it is set now; what was told before we ran stays as it is. If it was so twice, the later counts."""
        current = self._current()
        for era in reversed(self._eras):
            if era.begin - STEP_SECONDS <= told - era.offset <= era.end + STEP_SECONDS:
                return told if era is current else told - era.offset + current.offset
        return told

    def offset(self) -> float:
        """Return how far the wall clock is ahead of the monotonic one now; a step changes it."""
        return self._current().offset

    def _current(self) -> _Era:
        now = self._tick()
        last = self._eras[-1]
        offset = self._clock() - now
        seen = last.end
        last.end = now
        if abs(offset - last.offset) <= STEP_SECONDS:
            last.offset = offset
            return last
        # The step was made at any time since the last look.
        self._eras = [*self._eras[1 - MAX_ERAS :], _Era(seen, now, offset)]
        return self._eras[-1]
