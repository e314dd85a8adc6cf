"""The event loop for async tests. Its clock behaves the same on a busy machine as on an idle one."""

import asyncio
import math
import selectors
import threading
import time

MAX_ITERATION_SECONDS = 0.001
"""The most that one event loop iteration advances the clock, however long it really took."""
CHECKS_PER_SLICE = 32
"""The number of checks after which a `TimeBudget` has used up its time slice in tests."""


class SteadyLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock advances while it waits, but barely while it runs callbacks.

    As a result, a timer never fires before work that is already ready to run. Virtual time (the `looptime`
    marker) also stands still while a thread is working.
    """

    looptime_on = False
    """Overridden by the class that looptime mixes in."""

    def __init__(self):
        self._seconds = self._iteration_started_at = time.monotonic()
        self._older_threads = set(threading.enumerate())
        selector = selectors.DefaultSelector()
        self._select = selector.select
        selector.select = self._wait
        super().__init__(selector)

    def time(self):
        return self._seconds + min(time.monotonic() - self._iteration_started_at, MAX_ITERATION_SECONDS)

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
        self._iteration_started_at = time.monotonic()
        self._seconds = before + min(
            self._iteration_started_at - began, math.inf if timeout is None else timeout
        )
        return ready

    def _join_daemon_threads(self):
        """Wait for the calls that `DaemonThreads` started.

        looptime does not track these threads, so it would otherwise skip ahead to their timeout.
        """
        for thread in threading.enumerate():
            if thread.name.startswith("call ") and thread not in self._older_threads:
                thread.join()
