"""Replaces everything that differs between two runs: clocks, random numbers, threads and the order of sets.

The replacements last until the process exits, so the simulation never runs inside pytest's process.
"""

import asyncio
import itertools
import os
import random
import selectors
import sys
import threading
import time
from datetime import UTC, datetime

ENVIRONMENT = {"PYTHONHASHSEED": "0", "TZ": "UTC"}
START_TIME = datetime(2030, 1, 7, 12, tzinfo=UTC).timestamp()
ITERATION_SECONDS = 0.0001
"""The virtual duration of one event loop iteration."""


class VirtualTime(selectors.SelectSelector):
    """A selector that advances the time instead of waiting."""

    seconds = 0.0

    def select(self, timeout=None):
        self.seconds += timeout + ITERATION_SECONDS
        return ()


_TIME = VirtualTime()
_EVENT_NUMBERS = itertools.count()


def now():
    """Return the virtual seconds since the start of the run."""
    return _TIME.seconds


class NumberedTask(asyncio.Task):
    """A task whose place in a set does not depend on its address."""

    def __init__(self, coroutine, *, number, **options):
        self._number = number
        super().__init__(coroutine, **options)

    def __hash__(self):
        return self._number


class VirtualLoop(asyncio.SelectorEventLoop):
    """An event loop that has virtual time and no worker threads."""

    time = staticmethod(now)

    def __init__(self):
        super().__init__(_TIME)
        self._task_numbers = itertools.count()

    def create_task(self, coroutine, **options):
        return NumberedTask(coroutine, number=next(self._task_numbers), loop=self, **options)

    def run_in_executor(self, _executor, function, *arguments):
        async def call():
            return function(*arguments)

        return self.create_task(call())


def _event_number(event):
    """Give an event a place in a set that does not depend on its address."""
    return vars(event).setdefault("number", next(_EVENT_NUMBERS))


def take_over_process():
    """Install the replacements. This executes the program again if its hash seed is not fixed yet."""
    if not ENVIRONMENT.items() <= os.environ.items():
        os.execve(sys.executable, sys.orig_argv, os.environ | ENVIRONMENT)
    time.time = lambda: START_TIME + _TIME.seconds
    time.monotonic = now
    time.perf_counter = now
    time.thread_time = now
    time.perf_counter_ns = lambda: int(now() * 1e9)
    os.urandom = random.randbytes
    random._urandom = random.randbytes
    asyncio.Event.__hash__ = _event_number
    threading.Thread.start = lambda thread: thread.run()

    from edgekube.lib import clock  # noqa: PLC0415 - must follow the replacements

    clock.utcnow = lambda: datetime.fromtimestamp(time.time(), UTC)


def run(coroutine, seed):
    """Run a coroutine from virtual time zero, and return its result."""
    _TIME.seconds = 0.0
    random.seed(seed)
    return VirtualLoop().run_until_complete(coroutine)
