"""Tests when the jobs of several owners start."""

import asyncio

import pytest

from edgekube.lib.fair_queue import FairQueue
from tests.support.tables import cases
from tests.support.tasks import running

pytestmark = pytest.mark.looptime


@cases(
    "owners, seconds, expected",
    {
        "short jobs alternate and never overlap": ("aaabc", 1, [0, 3, 4, 1, 2]),
        "long jobs leave a slot for another owner": ("aaab", 100, [0, 100, 200, 10]),
        "third owner gets the next free slot": ("aabbc", 100, [0, 110, 10, 200, 100]),
    },
)
async def test_start_times(owners, seconds, expected):
    queue = FairQueue(limit=2, exclusive_seconds=10)
    now = asyncio.get_running_loop().time
    start = now()

    async def work(owner):
        async with queue.slot(owner):
            return await asyncio.sleep(seconds, round(now() - start))

    assert await asyncio.gather(*map(work, owners)) == expected


async def test_canceled_jobs_release_their_slots():
    queue = FairQueue(limit=2, exclusive_seconds=10)
    started = []

    async def work(owner):
        async with queue.slot(owner):
            started.append(owner)
            await asyncio.Event().wait()

    for seconds in (1, 11):
        async with running(*map(work, "aabc")):
            await asyncio.sleep(seconds)
    assert started == ["a", "a", "b"]
