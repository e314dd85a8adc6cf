"""Tests for the scheduling queue, with a simulated clock."""

import asyncio

import msgspec
import pytest

from edgekube.lib.metrics import exposition
from edgekube.server.scheduler import metrics
from edgekube.server.scheduler.plugins import ClusterEvent, FilterPlugin, Plugins
from edgekube.server.scheduler.queue import MAX_UNSCHEDULABLE_SECONDS, SchedulingQueue
from tests.support.steady_loop import loop_time

pytestmark = pytest.mark.looptime

FIT = frozenset({"NodeResourcesFit"})


@pytest.fixture
def queue():
    return SchedulingQueue([Plugins()])


async def test_scheduling_queue_orders_pods_by_priority_then_age(make, queue):
    for name, priority in (("low", 0), ("high", 10), ("late", 0)):
        queue.set(make.pod(name, priority=priority))
    assert [(await queue.get()).key.name for _ in range(3)] == ["high", "low", "late"]


async def test_unschedulable_pod_is_retried_only_after_relevant_cluster_event(make, queue):
    queue.set(make.pod("p"))
    info = await queue.get()
    queue.mark_unschedulable(info.uid, FIT)
    queue.on_cluster_event(ClusterEvent.NODE_TAINTS)
    await asyncio.sleep(60)
    queue.on_cluster_event(ClusterEvent.POD_GONE)
    assert (await queue.get()).uid == info.uid
    assert loop_time() == 61


class CountingEventSet(frozenset):
    """A set of cluster events that counts membership checks."""

    times = 0

    def __contains__(self, change):
        CountingEventSet.times += 1
        return super().__contains__(change)


async def test_cluster_event_is_checked_once_per_plugin_not_once_per_waiting_pod(make):
    plugin = FilterPlugin("Picky", lambda _pod, _snapshot: None, CountingEventSet({ClusterEvent.NODE_ADDED}))
    queue = SchedulingQueue([Plugins([plugin], [])])
    for _ in range(1000):
        queue.set(make.pod())
        queue.mark_unschedulable((await queue.get()).uid, frozenset({"Picky"}))
    CountingEventSet.times = 0
    queue.on_cluster_event(ClusterEvent.POD_ADDED)
    assert CountingEventSet.times == 1
    assert queue.depths()["unschedulable"] == 1000
    queue.on_cluster_event(ClusterEvent.NODE_ADDED)
    assert queue.depths() == {"active": 0, "backoff": 1000, "unschedulable": 0}


async def test_cluster_event_during_scheduling_attempt_requeues_pod(make, queue):
    queue.set(make.pod("p"))
    info = await queue.get()
    queue.on_cluster_event(ClusterEvent.NODE_ADDED)
    queue.mark_unschedulable(info.uid, FIT)
    await queue.get()
    assert loop_time() == 1


async def test_unschedulable_pod_is_retried_after_maximum_wait(make, queue):
    queue.set(make.pod("p"))
    queue.mark_unschedulable((await queue.get()).uid, FIT)
    await queue.get()
    assert loop_time() == MAX_UNSCHEDULABLE_SECONDS


async def test_failed_scheduling_attempts_back_off_exponentially(make, queue):
    queue.set(make.pod("p"))
    times = []
    for _ in range(6):
        info = await queue.get()
        times.append(loop_time())
        queue.mark_failed(info.uid)
    assert times == [0, 1, 3, 7, 15, 25]


async def test_unschedulable_pod_is_retried_when_its_spec_changes(make, queue):
    pod = make.pod("p", requests={"cpu": "9"})
    queue.set(pod)
    queue.mark_unschedulable((await queue.get()).uid, FIT)
    queue.set(msgspec.structs.replace(pod, status=msgspec.structs.replace(pod.status, phase="Pending")))
    await asyncio.sleep(30)
    queue.set(msgspec.structs.replace(pod, spec=make.pod("p").spec))
    assert (await queue.get()).requests == {}
    assert loop_time() == 31


async def test_pod_removed_from_scheduling_queue_is_not_returned(make, queue):
    first = make.pod("a")
    second = make.pod("b")
    queue.set(first)
    queue.set(second)
    queue.drop(first.metadata.uid)
    assert (await queue.get()).key.name == "b"
    queue.mark_scheduled(second.metadata.uid)
    assert len(queue) == 0


async def test_scheduling_queue_exports_pending_pod_and_attempt_metrics(make, queue):
    for name in ("a", "b", "c", "d"):
        queue.set(make.pod(name))
    first, second, third = [await queue.get() for _ in range(3)]
    queue.mark_scheduled(first.uid)
    queue.mark_unschedulable(second.uid, FIT)
    queue.mark_failed(third.uid)
    text = exposition(metrics.collect_metrics(queue)).decode()
    lines = [line for line in text.splitlines() if line[0] != "#"]
    profile = first.pod.spec.scheduler_name
    assert lines == [
        'scheduler_pending_pods{queue="active"} 1.0',
        'scheduler_pending_pods{queue="backoff"} 1.0',
        'scheduler_pending_pods{queue="unschedulable"} 1.0',
        f'scheduler_schedule_attempts_total{{profile="{profile}",result="error"}} 1.0',
        f'scheduler_schedule_attempts_total{{profile="{profile}",result="scheduled"}} 1.0',
        f'scheduler_schedule_attempts_total{{profile="{profile}",result="unschedulable"}} 1.0',
    ]
