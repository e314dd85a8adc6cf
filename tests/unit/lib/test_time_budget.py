"""Tests of the time budget that long loops use to yield to the event loop."""

import asyncio
from collections import Counter

import pytest

from edgekube.lib import time_budget
from edgekube.lib.time_budget import MAX_WAKEUPS, SLICE_NANOSECONDS, TimeBudget


class Workload:
    """Simulates work on a manual clock, and records the event loop iteration in which each item ran."""

    def __init__(self):
        self.now = 0
        self.iteration = 0
        self.items = []
        self.items_by_iteration = Counter()

    async def process(self, budget, items, *, slices_per_item):
        for item in items:
            await budget.checkpoint()
            self.now += int(slices_per_item * SLICE_NANOSECONDS)
            self.items.append(item)
            self.items_by_iteration[self.iteration] += 1

    async def run(self, *coroutines):
        tasks = asyncio.gather(*coroutines)
        while not tasks.done():
            assert self.iteration < 1000, "a task is stuck at a checkpoint"
            self.iteration += 1
            await asyncio.sleep(0)
        await tasks


@pytest.fixture
def workload(monkeypatch):
    workload = Workload()
    monkeypatch.setattr(time_budget, "perf_counter_ns", lambda: workload.now)
    return workload


@pytest.mark.parametrize(("slices_per_item", "expected"), [(0, [8]), (0.25, [4, 4]), (3, [1] * 8)])
async def test_long_running_task_yields_to_the_event_loop_only_when_its_time_slice_is_used_up(
    workload, slices_per_item, expected
):
    await workload.run(workload.process(TimeBudget(), range(8), slices_per_item=slices_per_item))
    assert list(workload.items_by_iteration.values()) == expected


async def test_event_loop_time_slice_does_not_count_time_during_which_the_task_is_suspended(workload):
    budget = TimeBudget()
    await budget.checkpoint()
    workload.now += SLICE_NANOSECONDS
    assert budget.is_spent()
    await asyncio.sleep(0)
    assert not budget.is_spent()


async def test_tasks_that_share_an_event_loop_time_slice_resume_in_order(workload):
    budget = TimeBudget()
    items = range(3 * MAX_WAKEUPS)
    await workload.run(*(workload.process(budget, [item], slices_per_item=0.25) for item in items))
    assert workload.items == list(items)
    assert set(workload.items_by_iteration.values()) == {4}


async def test_busy_task_does_not_starve_other_tasks_that_share_its_event_loop_time_slice(workload):
    budget = TimeBudget()
    await workload.run(
        workload.process(budget, "aaaa", slices_per_item=1), workload.process(budget, "b", slices_per_item=1)
    )
    assert workload.items.index("b") <= 2


async def test_canceled_task_does_not_block_other_tasks_waiting_for_an_event_loop_time_slice(workload):
    budget = TimeBudget()
    tasks = [
        asyncio.create_task(workload.process(budget, [item], slices_per_item=1))
        for item in range(MAX_WAKEUPS + 2)
    ]
    await asyncio.sleep(0)
    for task in tasks[1:-1]:
        task.cancel()
    await workload.run(tasks[-1])
    assert workload.items == [0, MAX_WAKEUPS + 1]
