"""Tests that the work on a volume gives up its disk space before the node evicts a pod."""

import asyncio
from functools import partial
from unittest.mock import AsyncMock

import pytest

from edgekube.agent.kubelet.local_volumes.space_guard import SpaceGuard
from edgekube.agent.kubelet.local_volumes.standby.space import DiskFull
from edgekube.lib.tasks import time_limit
from tests.support.disk_operations import simulate_free_space
from tests.support.tasks import running

pytestmark = pytest.mark.looptime

LONG_WORK = partial(asyncio.sleep, 100)


@pytest.fixture
def disk(monkeypatch):
    # Virtual time does not wait for threads.
    monkeypatch.setattr(asyncio, "to_thread", AsyncMock(side_effect=lambda work, *values: work(*values)))
    return simulate_free_space(monkeypatch)


@pytest.fixture
def guard(tmp_path):
    return SpaceGuard(tmp_path, "a", eviction_bytes=lambda size: size // 10)


async def test_eviction_waits_for_a_disk_that_has_not_been_measured_yet(guard):
    assert not guard.request_release()
    with guard.delaying_eviction():
        assert guard.request_release()


async def test_eviction_stops_the_work_and_waits_for_its_cleanup_but_not_for_a_retry(guard, disk):
    async with running(guard.unless_short(LONG_WORK)) as (work,):
        await asyncio.sleep(1)
        assert not work.done()
        disk.f_bavail = 99
        assert guard.request_release()
        await asyncio.sleep(1)
        assert isinstance(work.exception(), DiskFull)
    assert guard.request_release()
    await asyncio.sleep(60)
    with pytest.raises(DiskFull):
        await guard.unless_short(LONG_WORK)
    assert not guard.request_release()


async def test_work_near_the_limit_notices_a_full_disk_within_seconds(guard, disk):
    disk.f_bavail = 150
    async with running(guard.unless_short(LONG_WORK)) as (work,):
        await asyncio.sleep(1)
        disk.f_bavail = 99
        await asyncio.sleep(3)
        assert isinstance(work.exception(), DiskFull)


async def test_no_work_uses_snapshots_while_they_are_deleted_and_new_work_resumes_afterward(guard):
    works = (guard.unless_stopped(prefix, LONG_WORK) for prefix in ("copy-b", "backup"))
    async with running(*works) as (copy, backup):
        await asyncio.sleep(1)
        async with time_limit(10), guard.stopped("copy"):
            assert isinstance(copy.exception(), DiskFull)
            retry = asyncio.create_task(guard.unless_stopped("copy-b", AsyncMock(return_value="copied")))
            await asyncio.sleep(1)
            assert (retry.done(), backup.done()) == (False, False)
        assert await asyncio.wait_for(retry, 1) == "copied"
