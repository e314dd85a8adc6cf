"""What a pod's start and end cost, in calls and reports, and in which order."""

import asyncio

import pytest

from edgekube.testing.network import MemoryPodNetwork

pytestmark = pytest.mark.looptime


class RecordedContainers:
    """A runtime's containers with calls that take time, and events that come `late` seconds after the fact."""

    def __init__(self, containers, calls, *, late):
        self._containers = containers
        self._calls = calls
        self._late = late

    def __getattr__(self, name):
        if name not in {"create", "start", "inspect", "remove"}:
            return getattr(self._containers, name)

        async def call(*arguments):
            self._calls.append(name)
            answer = await getattr(self._containers, name)(*arguments)
            await asyncio.sleep(0.01)
            return answer

        return call

    async def events(self):
        async for event in self._containers.events():
            await asyncio.sleep(self._late)
            yield event


class RecordedNetwork(MemoryPodNetwork):
    def __init__(self, calls, *, seconds=0.0):
        super().__init__("127.8.0.0/24")
        self._calls = calls
        self._seconds = seconds

    async def reserve(self, uid):
        await asyncio.sleep(self._seconds)
        return await super().reserve(uid)

    async def attach(self, uid, hostname, **more):
        self._calls.append("attach")
        return await super().attach(uid, hostname, **more)


async def recorded_start(rig, pod, *, late=0.0):
    calls = []

    def record(runtime):
        runtime.containers = RecordedContainers(runtime.containers, calls, late=late)
        return runtime

    rig.network = RecordedNetwork(calls)
    rig.runtime_wrapper = record
    rig.start()
    await asyncio.sleep(5)
    rig.put(pod)
    await rig.until(lambda: rig.notes.statuses and rig.notes.last().phase == "Running")
    return calls


async def test_the_network_is_attached_while_the_runtime_creates_and_nothing_is_asked_twice(rig, pod_of):
    assert await recorded_start(rig, pod_of()) == ["create", "attach", "start", "inspect"]


async def test_late_events_of_a_removed_container_cost_no_call(rig, pod_of):
    calls = await recorded_start(rig, pod_of(), late=5.0)
    rig.delete(pod_of())
    await rig.until(lambda: rig.notes.gone)
    calls.clear()
    await asyncio.sleep(25)
    assert calls == []


async def test_a_start_is_two_reports(rig, pod_of):
    await recorded_start(rig, pod_of())
    await asyncio.sleep(5)
    told = [(status.phase, bool(status.pod_ip)) for status in rig.notes.statuses["uid-web"]]
    assert told == [("Pending", True), ("Running", True)]


async def test_a_pod_that_waits_for_its_address_is_reported_meanwhile(rig, pod_of):
    rig.network = RecordedNetwork([], seconds=3600)
    rig.start()
    rig.put(pod_of())
    await rig.until(lambda: rig.notes.statuses, seconds=1)
    assert (rig.notes.last().phase, rig.notes.last().pod_ip) == ("Pending", "")
