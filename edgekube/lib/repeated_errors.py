"""Turns an error that keeps appearing in the log into a problem, and clears the problem when it stops.

Every warning and error that edgekube logs counts, so a new retry loop needs no code to become visible. A log
call opts out with `extra=EXPECTED` if it describes a fault of a user, a client or another machine. A call
that is repeated rarely announces its interval with `extra=retry_in(seconds)`.
"""

import logging
import time
from dataclasses import dataclass, replace

from edgekube.lib.clock import Clock
from edgekube.lib.errors import public_description
from edgekube.lib.health_checks import keep_reporting
from edgekube.lib.problems import Problem, Problems

REASON = "RepeatedError"
EXPLANATIONS = (
    "DiskFull",
    "EtcdFailing",
    "PodNetworkSetupFailed",
    "PodmanNotStarting",
    "RuntimeFailing",
    "ServerIsolated",
    "StoreNotWritable",
)
"""The problems that make many jobs fail. Errors count only from the end of such a problem."""
ROUND_SECONDS = 10.0
"""Errors within this time count as one round, so a burst is not a repetition."""
MIN_ROUNDS = 4
MIN_SECONDS = 80.0
"""An error is reported after MIN_ROUNDS rounds over at least this time."""
MAX_GAP_SECONDS = 360.0
"""Errors that are further apart are unrelated. This is longer than the maximum backoff of a controller."""
MIN_QUIET_SECONDS = 30.0
REFRESH_SECONDS = 900.0
"""The minimum time between changes of a problem's text. Each change of a Node condition is a disk write."""
POLL_SECONDS = 10.0
MAX_SERIES = 256
MAX_MESSAGE = 300


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrorSeries:
    """The recent errors of one log call. Times are in seconds on the monotonic clock.

    Attributes:
        first: The time of the first error.
        last: The start of the latest round.
        rounds: The number of rounds.
        gaps: The most recent intervals between rounds.
        retry_seconds: The interval that the log call has announced, or 0.
        text: The text of a recent error.
        text_time: The time of that error.
    """

    first: float
    last: float
    rounds: int = 1
    gaps: tuple[float, ...] = ()
    retry_seconds: float
    text: str
    text_time: float

    @property
    def is_repeating(self) -> bool:
        """Whether the error has recurred for long enough to be a problem."""
        return (
            self.rounds >= (2 if self.retry_seconds else MIN_ROUNDS) and self.last - self.first >= MIN_SECONDS
        )

    def has_ended(self, now: float) -> bool:
        """Return whether the next error is overdue, even if the delay between retries doubles each time."""
        quiet = MAX_GAP_SECONDS
        if self.is_repeating:
            quiet = min(quiet, max(MIN_QUIET_SECONDS, 2 * max(self.gaps) + ROUND_SECONDS))
        return now - self.last > max(quiet, self.retry_seconds + MIN_QUIET_SECONDS)

    def extended(self, error: "ErrorSeries") -> "ErrorSeries":
        """Return this series with one more round, which starts with the new `error`."""
        gaps = (*self.gaps[-MIN_ROUNDS:], error.last - self.last)
        series = replace(error, first=self.first, rounds=self.rounds + 1, gaps=gaps)
        if self.is_repeating and error.last - self.text_time < REFRESH_SECONDS:
            return replace(series, text=self.text, text_time=self.text_time)
        return series


class RepeatedErrors(logging.Handler):
    """A logging handler that reports recurring warnings and errors to `problems`. Any thread may log."""

    def __init__(self, problems: Problems, *, clock: Clock = time.monotonic) -> None:
        super().__init__(logging.WARNING)
        self._problems = problems
        self._clock = clock
        self._series: dict[str, ErrorSeries] = {}
        """The series by the source location of the log call."""

    async def run(self) -> None:
        """Observe the log of all edgekube modules, and update the problems, until canceled."""
        logger = logging.getLogger("edgekube")
        logger.addHandler(self)
        try:
            await keep_reporting(self._find, self._problems, grace_seconds=0, interval_seconds=POLL_SECONDS)
        finally:
            logger.removeHandler(self)

    def emit(self, record: logging.LogRecord) -> None:
        """Count a log record, unless it is marked as expected."""
        now = self._clock()
        key = f"{record.name}:{record.lineno}"
        known = self._series.get(key)
        if getattr(record, "is_expected", False) or (known and now - known.last < ROUND_SECONDS):
            return
        retry_seconds = getattr(record, "retry_seconds", 0.0)
        error = ErrorSeries(
            first=now, last=now, retry_seconds=retry_seconds, text=_text(record), text_time=now
        )
        if known and not known.has_ended(now):
            self._series[key] = known.extended(error)
        elif known or len(self._series) < MAX_SERIES:
            self._series[key] = error

    def _find(self) -> list[Problem]:
        now = self._clock()
        self.acquire()
        try:
            if self._problems.has(*EXPLANATIONS):
                self._series.clear()
            self._series = {key: each for key, each in self._series.items() if not each.has_ended(now)}
            repeating = [each.text for each in self._series.values() if each.is_repeating]
        finally:
            self.release()
        return [Problem(reason=REASON, message=f"This error keeps repeating: {text}") for text in repeating]


def _text(record: logging.LogRecord) -> str:
    try:
        text = record.getMessage()
    except (TypeError, ValueError):
        text = str(record.msg)
    if record.exc_info and record.exc_info[1] is not None:
        text += f": {public_description(record.exc_info[1])}"
    return f"{record.name.removeprefix('edgekube.')}: {' '.join(text.split())}"[:MAX_MESSAGE]
