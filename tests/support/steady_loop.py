"""The event loop for async tests. Its clock behaves the same on a busy machine as on an idle one."""

import asyncio
import math
import selectors
import threading
import time
from contextlib import contextmanager

MAX_ITERATION_SECONDS = 0.001
"""The most that one event loop iteration advances the clock, however long it really took."""
CHECKS_PER_SLICE = 32
"""The number of checks after which a `TimeBudget` has used up its time slice in tests."""
TICKS_PER_SECOND = 1_000_000
"""Virtual time is counted in whole ticks, so that rounding errors do not add up."""


def loop_time() -> float:
    """Return the time of the running event loop. Virtual time starts at zero in each test."""
    return asyncio.get_running_loop().time()


class SteadyLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock advances while it waits, but barely while it runs callbacks.

    As a result, a timer never fires before work that is already ready to run.
    """

    def __init__(self):
        self._seconds = self._iteration_started_at = time.monotonic()
        self._is_virtual = False
        self._ticks = 0
        self._executor_calls = set()
        self._older_threads = set(threading.enumerate())
        selector = selectors.DefaultSelector()
        self._watched_files = selector.get_map()
        self._select = selector.select
        selector.select = self._wait
        super().__init__(selector)

    @contextmanager
    def virtual_time(self):
        """Use a second clock, which jumps to the next timer whenever the event loop is idle.

        The `looptime` marker applies this to the body of a test, but not to its fixtures.
        """
        self._is_virtual = True
        try:
            yield
        finally:
            self._is_virtual = False

    def time(self):
        if self._is_virtual:
            return self._ticks / TICKS_PER_SECOND
        return self._seconds + min(time.monotonic() - self._iteration_started_at, MAX_ITERATION_SECONDS)

    def run_in_executor(self, executor, func, *args):
        async def call():
            return func(*args)

        if self._is_virtual and not executor:
            return self.create_task(call())
        future = super().run_in_executor(executor, func, *args)
        if self._is_virtual:
            self._executor_calls.add(future)
            future.add_done_callback(self._executor_calls.discard)
        return future

    def _wait(self, timeout):
        if self._is_virtual:
            return self._wait_virtually(timeout)
        before = self.time()
        began = time.monotonic()
        ready = self._select(timeout)
        self._iteration_started_at = time.monotonic()
        self._seconds = before + min(
            self._iteration_started_at - began, math.inf if timeout is None else timeout
        )
        return ready

    def _wait_virtually(self, timeout):
        self._join_daemon_threads()
        # Most tests have no socket except the one that wakes the event loop, which a busy loop can ignore.
        if timeout == 0 and len(self._watched_files) == 1:
            return []
        if not timeout:
            return self._select(timeout)
        # A jump would make a call time out while an executor's thread is still working on it.
        ready = self._select(timeout if self._executor_calls else 0)
        if not ready:
            self._ticks += max(1, round(timeout * TICKS_PER_SECOND))
        return ready

    def _join_daemon_threads(self):
        """Wait for the calls that `DaemonThreads` started, instead of jumping to their timeout."""
        for thread in threading.enumerate():
            if thread not in self._older_threads and thread.name.startswith("call "):
                thread.join()
