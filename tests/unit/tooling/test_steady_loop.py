"""What async tests rely on: a busy machine runs none of their timers out."""

import asyncio
import time

import pytest

from edgekube.lib.aio import DaemonThreads


def stall():
    time.sleep(0.05)


async def test_a_stall_of_the_loop_does_not_count():
    async with asyncio.timeout(0.02):
        stall()
        for _ in range(3):
            await asyncio.sleep(0)


@pytest.mark.looptime
async def test_virtual_time_waits_for_threads():
    async with asyncio.timeout(0.02):
        await asyncio.to_thread(stall)
        await DaemonThreads(limit=1).run("disk", stall, patience=None)
