"""Tests the interruption of computations."""

import asyncio
import signal
import time
from contextlib import suppress

import pytest
import uvloop

from edgekube.lib.process.cpu_limit import call_with_cpu_limit
from edgekube.lib.work_budget import BudgetExceeded


def spin():
    end = time.thread_time() + 3
    while time.thread_time() < end:
        with suppress(Exception):
            sum(range(100_000))


def test_computation_on_the_event_loop_is_interrupted_although_it_catches_errors():
    async def run():
        with pytest.raises(BudgetExceeded, match="CPU time"):
            call_with_cpu_limit(spin, seconds=0.05)
        await asyncio.sleep(0)
        return call_with_cpu_limit(lambda: 1, seconds=5)

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        assert runner.run(run()) == 1
    assert signal.getitimer(signal.ITIMER_VIRTUAL) == (0, 0)
