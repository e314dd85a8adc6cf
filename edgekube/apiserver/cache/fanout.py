"""
Fan-out of events to many watchers, a few in each turn of the event loop, so that requests are not held up.

They are served a few in each turn of the event loop. After the last one there is a rest, twice as long as
the serving took: two thirds of the time are left for requests, and what those change meanwhile goes to each
watcher in one piece.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from time import monotonic

from edgekube.lib.time_budget import TimeBudget

PAUSE_FACTOR = 2.0
"""How long the rest is, as a multiple of what the serving took."""
MAX_PAUSE_SECONDS = 0.25
"""Seconds of rest at most: a machine may have been stopped in the middle."""


class WatcherQueue:
    """A queue of callbacks, each of which delivers events to one watcher."""

    def __init__(self, clock: Callable[[], float] = monotonic) -> None:
        self._clock = clock
        self._due: deque[Callable[[], None]] = deque()
        self._going = False
        self._spent = 0.0
        """Seconds spent on serving since the last rest."""
        self._rested = 0.0
        """When the last rest is over."""

    def add(self, serve: Callable[[], None]) -> None:
        """Queue a callback."""
        self._due.append(serve)

    def start(self) -> None:
        """Run what is queued: the first ones now, unless there is a pause."""
        if not self._due or self._going:
            return
        self._going = True
        rest = self._rested - self._clock()
        if rest > 0:
            asyncio.get_running_loop().call_later(rest, self._turn)
        else:
            self._turn()

    def _turn(self) -> None:
        began = self._clock()
        budget = TimeBudget()
        try:
            while self._due and not budget.is_spent():
                self._due.popleft()()
        finally:
            # Who cannot be served does not stop the others.
            self._after(began)

    def _after(self, began: float) -> None:
        now = self._clock()
        self._spent += now - began
        if self._due:
            asyncio.get_running_loop().call_soon(self._turn)
            return
        self._rested = now + min(PAUSE_FACTOR * self._spent, MAX_PAUSE_SECONDS)
        self._spent = 0.0
        self._going = False
