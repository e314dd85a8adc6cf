"""The event loop of async tests, whose clock shows the same on a busy machine as on an idle one."""

import asyncio
import math
import selectors
import threading
import time

TURN_SECONDS = 0.001
"""The most that one turn of the loop counts for, however long the process was kept from finishing it."""
CHECKS_PER_SLICE = 32
"""The number of checks after which the slice of a `TimeBudget` is spent in tests."""


class SteadyLoop(asyncio.SelectorEventLoop):
    """
    A loop whose time passes while it waits, and hardly while it has work: no timer overtakes what is ready to run.

    Virtual time (the mark `looptime`) does not pass while a thread works, either.
    """

    looptime_on = False
    """Overridden by the class that looptime mixes in."""

    def __init__(self):
        self._seconds = self._turn_began = time.monotonic()
        self._older_threads = set(threading.enumerate())
        selector = selectors.DefaultSelector()
        self._select = selector.select
        selector.select = self._wait
        super().__init__(selector)

    def time(self):
        return self._seconds + min(time.monotonic() - self._turn_began, TURN_SECONDS)

    def run_in_executor(self, executor, func, *args):
        if executor or not self.looptime_on:
            return super().run_in_executor(executor, func, *args)

        async def call():
            return func(*args)

        return self.create_task(call())

    def _wait(self, timeout):
        if self.looptime_on:
            self._join_daemon_threads()
            return self._select(timeout)
        before = self.time()
        began = time.monotonic()
        ready = self._select(timeout)
        self._turn_began = time.monotonic()
        self._seconds = before + min(self._turn_began - began, math.inf if timeout is None else timeout)
        return ready

    def _join_daemon_threads(self):
        """Wait for the calls of `DaemonThreads`: looptime knows nothing of them, and would leap to their time-out."""
        for thread in threading.enumerate():
            if thread.name.startswith("call ") and thread not in self._older_threads:
                thread.join()
