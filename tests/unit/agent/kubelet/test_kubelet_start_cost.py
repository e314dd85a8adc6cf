"""Test the number and order of the calls and status reports needed to start and stop a pod."""

import asyncio

import pytest

from edgekube.testing.network import MemoryPodNetwork

pytestmark = pytest.mark.looptime


class RecordedContainers:
    """A container API wrapper that records and slows calls, and delays events by `late` seconds."""

    def __init__(self, containers, calls, *, late):
        self._containers = containers
        self._calls = calls
        self._late = late

    def __getattr__(self, name):
        if name not in {"create", "start", "inspect", "remove"}:
            return getattr(self._containers, name)

        async def call(*arguments):
            self._calls.append(name)
            result = await getattr(self._containers, name)(*arguments)
            await asyncio.sleep(0.01)
            return result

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

    async def attach(self, uid, hostname, **kwargs):
        self._calls.append("attach")
        return await super().attach(uid, hostname, **kwargs)


async def recorded_start(harness, pod, *, late=0.0):
    calls = []

    def record(runtime):
        runtime.containers = RecordedContainers(runtime.containers, calls, late=late)
        return runtime

    harness.network = RecordedNetwork(calls)
    harness.runtime_wrapper = record
    harness.start()
    await asyncio.sleep(5)
    harness.put(pod)
    await harness.until(lambda: harness.reporter.statuses and harness.reporter.last().phase == "Running")
    return calls


async def test_starting_a_pod_calls_create_and_network_attach_and_start_and_inspect_once_each(
    harness, pod_factory
):
    assert await recorded_start(harness, pod_factory()) == ["create", "attach", "start", "inspect"]


async def test_late_events_of_a_removed_container_cause_no_call_to_the_container_runtime(
    harness, pod_factory
):
    calls = await recorded_start(harness, pod_factory(), late=5.0)
    harness.delete(pod_factory())
    await harness.until(lambda: harness.reporter.gone)
    calls.clear()
    await asyncio.sleep(25)
    assert calls == []


async def test_agent_reports_only_the_pending_and_running_statuses_when_it_starts_a_pod(harness, pod_factory):
    await recorded_start(harness, pod_factory())
    await asyncio.sleep(5)
    reported = [(status.phase, bool(status.pod_ip)) for status in harness.reporter.statuses["uid-web"]]
    assert reported == [("Pending", True), ("Running", True)]


async def test_pod_waiting_for_ip_address_is_reported_as_pending(harness, pod_factory):
    harness.network = RecordedNetwork([], seconds=3600)
    harness.start()
    harness.put(pod_factory())
    await harness.until(lambda: harness.reporter.statuses, seconds=1)
    assert (harness.reporter.last().phase, harness.reporter.last().pod_ip) == ("Pending", "")
