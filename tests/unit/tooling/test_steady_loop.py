"""Tests that a busy machine cannot cause timeouts in the event loop that async tests use."""

import asyncio
import time

import pytest

from edgekube.lib.aio import DaemonThreads


def stall():
    time.sleep(0.05)


async def test_blocked_test_event_loop_does_not_trigger_timeouts():
    async with asyncio.timeout(0.02):
        stall()
        for _ in range(3):
            await asyncio.sleep(0)


@pytest.mark.looptime
async def test_virtual_time_does_not_advance_while_threads_are_running():
    async with asyncio.timeout(0.02):
        await asyncio.to_thread(stall)
        await DaemonThreads(limit=1).run("disk", stall, timeout_seconds=None)
