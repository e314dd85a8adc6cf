"""Restarts a helper program with backoff, and reports it while it keeps failing."""

import asyncio
import logging
import math
import re
from collections.abc import Awaitable, Callable
from typing import NoReturn

from edgekube.lib.backoff import MAX_RESTART_SECONDS, Backoff
from edgekube.lib.errors import EdgekubeError, FatalError
from edgekube.lib.problems import EXPECTED, Problem, Problems
from edgekube.lib.process.children import ProgramHung
from edgekube.lib.supervisor import current_problems

log = logging.getLogger(__name__)

REASON = "ProgramFailing"
FIRST_DELAY_SECONDS = 0.1
MAX_SILENT_FAILURES = 2
"""The number of consecutive failures that are only logged."""
STABLE_SECONDS = 30.0
"""A program works again when it has been ready for this long, and twice as long as between two failures."""
UNUSED_SECONDS = 360.0
"""A failure is forgotten after this time without another one, because the program is no longer needed.

It must be longer than the time that any program may take to start, and than any delay between two attempts.
"""


class ProgramSupervisor:
    """Keeps one helper program running.

    Args:
        name: The name of the program in messages.
        max_delay_seconds: The delay before a restart doubles with each failure, up to this limit.
        problem: Replaces the general problem. The cause is appended to its message.
        problems: Receives the problem. The default belongs to the supervisor of the calling task.
    """

    def __init__(
        self,
        name: str,
        *,
        max_delay_seconds: float = MAX_RESTART_SECONDS,
        problem: Problem | None = None,
        problems: Problems | None = None,
    ) -> None:
        self._name = name
        self._backoff = Backoff[str](first=FIRST_DELAY_SECONDS, limit=max_delay_seconds)
        self._problem = problem or Problem(reason=REASON, message=f"The helper program {name} keeps failing")
        self._problems = problems
        self._reported: str | None = None
        self._recovery: asyncio.TimerHandle | None = None
        self._failed_at = -math.inf
        self._ready_at = math.inf
        self._stable_seconds = STABLE_SECONDS

    async def run(self, run_once: Callable[[], Awaitable[object]]) -> NoReturn:
        """Call `run_once` repeatedly until canceled.

        Args:
            run_once: Waits until the program is needed, and runs it. It returns if the program has ended as
                intended, and raises EdgekubeError or OSError if it has failed. A FatalError is passed on.
        """
        try:
            while True:
                try:
                    await run_once()
                except FatalError:
                    raise
                except (EdgekubeError, OSError) as error:
                    delay = self.mark_failed(error)
                else:
                    delay = FIRST_DELAY_SECONDS
                    self.mark_working()
                await asyncio.sleep(delay)
        finally:
            self.mark_working()

    def mark_failed(self, error: Exception) -> float:
        """Record a failure, and return the seconds until the next attempt.

        A program that can only restart together with its user calls the `mark` methods instead of `run`.
        """
        now = asyncio.get_running_loop().time()
        is_repeated = now - self._failed_at < UNUSED_SECONDS
        self._stable_seconds = max(STABLE_SECONDS, 2 * (now - self._ready_at) if is_repeated else 0)
        self._failed_at = now
        self._ready_at = math.inf
        delay = self._backoff.next(self._name)
        self._recover_after(UNUSED_SECONDS)
        # Each hang takes long to detect, so the report does not wait for a third one.
        has_hung = isinstance(error.__cause__ or error, ProgramHung)
        if self._backoff.failures(self._name) > MAX_SILENT_FAILURES or (has_hung and is_repeated):
            self.report(error)
        else:
            log.warning("%s failed: %s", self._name, str(error), extra=EXPECTED)
        return delay

    def mark_ready(self) -> None:
        """Record that the program has started. It counts as working unless it fails again soon."""
        self._ready_at = asyncio.get_running_loop().time()
        self._recover_after(min(self._stable_seconds, UNUSED_SECONDS))

    def mark_working(self) -> None:
        """Clear the problem and reset the backoff."""
        if self._recovery is not None:
            self._recovery.cancel()
        self._backoff.forget(self._name)
        self._reported = None
        if self._problems is not None:
            self._problems.clear(self._problem.reason, key=self._name)

    def report(self, error: Exception) -> None:
        """Report the problem now, without waiting for further failures."""
        # Output contains times and process IDs, and each change of a problem's text is a write to the store.
        without_numbers = re.sub(r"\d", "", str(error))
        if without_numbers != self._reported:
            self._reported = without_numbers
            self._problems = self._problems or current_problems()
            self._problems.report(self._problem.because(str(error)), key=self._name)

    def _recover_after(self, seconds: float) -> None:
        if self._recovery is not None:
            self._recovery.cancel()
        self._recovery = asyncio.get_running_loop().call_later(seconds, self.mark_working)
