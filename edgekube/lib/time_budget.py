"""A time budget that keeps long loops from blocking the event loop.

An `await` suspends a task only if the result is not ready. A loop over thousands of objects, or over a socket
that always has data, can therefore delay every request, probe and lease renewal in the process. Such a loop
calls `TimeBudget.checkpoint` before each item:

    budget = TimeBudget()
    for item in items:
        await budget.checkpoint()
        process(item)

The budget measures time instead of counting items, because the cost of an item depends on its size and on the
hardware. It does not use `loop.time()`, because uvloop updates that clock only once per iteration. The test
suite replaces `perf_counter_ns` in this module with a counter, so that tasks interleave in the same way in
every run.
"""

import asyncio
from collections import deque
from itertools import islice
from time import perf_counter_ns

SLICE_NANOSECONDS = 5_000_000
"""How long the users of one budget may run before they yield. This equals Python's thread switch interval."""
MAX_WAKEUPS = 64
"""The number of waiting tasks that are woken per slice. Waking a whole long queue would be quadratic."""


class TimeBudget:
    """Limits how long a task may run in each iteration of the asyncio event loop.

    A time slice begins when the task first checks the budget, and it is renewed when the event loop runs
    again. A task that also suspends for other reasons therefore rarely has to wait for a new slice. Tasks
    that share a budget share its slice, and they continue in the order in which they arrived.
    """

    def __init__(self) -> None:
        self._deadline: int | None = None
        self._is_renewal_scheduled = False
        self._waiters: deque[asyncio.Event] = deque()

    def is_spent(self) -> bool:
        """Return whether the running code has used up its time slice on the event loop.

        Use this method in synchronous callbacks, which cannot await `checkpoint`.
        """
        now = perf_counter_ns()
        if self._deadline is None:
            self._deadline = now + SLICE_NANOSECONDS
            self._schedule_renewal()
        return now >= self._deadline

    async def checkpoint(self) -> None:
        """Let other tasks run if the caller has used up its time slice on the event loop.

        If the time slice has time left, return without suspending.
        """
        if not self._waiters and not self.is_spent():
            return
        wakeup = asyncio.Event()
        self._waiters.append(wakeup)
        try:
            await wakeup.wait()
            while self.is_spent():
                wakeup.clear()
                await wakeup.wait()
        finally:
            self._waiters.remove(wakeup)

    def _schedule_renewal(self) -> None:
        if not self._is_renewal_scheduled:
            self._is_renewal_scheduled = True
            asyncio.get_running_loop().call_soon(self._renew)

    def _renew(self) -> None:
        self._deadline = None
        self._is_renewal_scheduled = False
        for wakeup in islice(self._waiters, MAX_WAKEUPS):
            wakeup.set()
        if self._waiters:
            self._schedule_renewal()
