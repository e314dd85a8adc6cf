"""Tests of the task group and the timeouts, especially where asyncio's own lose or invent a cancellation."""

import asyncio

import pytest

from edgekube.lib.tasks import TaskGroup, UnexpectedCancellation, gather, time_limit

pytestmark = pytest.mark.looptime


async def fail_after(seconds: float) -> None:
    await asyncio.sleep(seconds)
    raise OSError("broken")


async def fail_when_canceled() -> None:
    try:
        await asyncio.sleep(100)
    finally:
        raise OSError("broken")


async def run_group(*coroutines, block_seconds: float = 0) -> None:
    async with TaskGroup() as group:
        for each in coroutines:
            group.create_task(each)
        await asyncio.sleep(block_seconds)


async def test_group_waits_for_its_tasks():
    async with TaskGroup() as group:
        task = group.create_task(asyncio.sleep(5, "done"))
    assert task.result() == "done"


@pytest.mark.parametrize("block_seconds", [0, 100])
async def test_failure_stops_the_group_and_leaves_no_cancellation_behind(block_seconds):
    began = asyncio.get_running_loop().time()
    with pytest.RaisesGroup(OSError):
        await run_group(fail_after(1), asyncio.sleep(100), block_seconds=block_seconds)
    assert asyncio.get_running_loop().time() - began == pytest.approx(1)
    # Libraries use asyncio's own timeout in this task.
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await asyncio.sleep(2)


@pytest.mark.parametrize("block_seconds", [0, 100])
async def test_cancellation_is_not_lost_if_a_task_fails_at_the_same_time(block_seconds):
    parent = asyncio.create_task(run_group(fail_when_canceled(), block_seconds=block_seconds))
    await asyncio.sleep(1)
    parent.cancel()
    await asyncio.wait([parent])
    assert parent.cancelled()


async def test_gather_raises_the_first_error_unless_it_was_canceled():
    with pytest.raises(OSError, match="broken"):
        await gather(fail_after(1))
    parent = asyncio.create_task(gather(fail_when_canceled()))
    await asyncio.sleep(1)
    parent.cancel()
    await asyncio.wait([parent])
    assert parent.cancelled()


async def test_cancellation_just_before_the_block_is_not_lost():
    async def cancel_self() -> None:
        asyncio.current_task().cancel()
        async with TaskGroup() as group:
            group.create_task(asyncio.sleep(100))

    parent = asyncio.create_task(cancel_self())
    await asyncio.wait([parent])
    assert parent.cancelled()


async def test_only_the_group_may_cancel_its_tasks():
    async with TaskGroup() as group:
        await group.stop(group.create_task(asyncio.sleep(100)))
    with pytest.RaisesGroup(UnexpectedCancellation):
        async with group:
            group.create_task(asyncio.sleep(100)).cancel()


async def test_stopping_group_starts_no_more_tasks():
    late = []

    async def start_another_task(group: TaskGroup) -> None:
        try:
            await asyncio.sleep(100)
        finally:
            late.append(group.create_task(asyncio.sleep(100)))

    with pytest.RaisesGroup(OSError):
        async with TaskGroup() as group:
            group.create_task(start_another_task(group))
            group.create_task(fail_after(1))
    assert late[0].cancelled()
    with pytest.raises(RuntimeError, match="not running"):
        group.create_task(asyncio.sleep(1))


async def test_time_limit_and_group_work_during_the_cleanup_of_a_canceled_task():
    steps = []

    async def clean_up_when_canceled() -> None:
        try:
            await asyncio.sleep(100)
        finally:
            await run_group(asyncio.sleep(1))
            with pytest.raises(TimeoutError):
                async with time_limit(1):
                    await asyncio.sleep(100)
            steps.append("cleaned up")

    task = asyncio.create_task(clean_up_when_canceled())
    await asyncio.sleep(1)
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
    assert steps == ["cleaned up"]


async def test_time_limit_does_not_hide_a_simultaneous_cancellation():
    async def wait() -> None:
        async with time_limit(1):
            try:
                await asyncio.sleep(100)
            finally:
                await asyncio.sleep(100)

    task = asyncio.create_task(wait())
    await asyncio.sleep(2)
    task.cancel()
    await asyncio.wait([task])
    assert task.cancelled()
