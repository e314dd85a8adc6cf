"""Tests how the event broadcaster records, deduplicates and rate limits Events."""

import asyncio

import pytest

from edgekube.api.kinds import core_v1 as core
from edgekube.api.types import core_v1, meta_v1
from edgekube.client.control.events import BURST, MAX_SIMILAR, QUEUE_SIZE, EventBroadcaster
from edgekube.client.typed import Client
from tests.support.pods import build_pod

POD = core_v1.Pod(
    metadata=meta_v1.ObjectMeta(name="web", namespace="default", uid="u1"), spec=core_v1.PodSpec()
)


def pod(name):
    return build_pod(name, {"containers": []}, namespace="default", uid=name)


class FakeClock:
    now = 1_000_000.0

    def __call__(self):
        return self.now


@pytest.fixture
def time():
    return FakeClock()


@pytest.fixture
async def sink(api_client, time):
    sink = EventBroadcaster(api_client, time)
    task = asyncio.create_task(sink.run())
    yield sink
    task.cancel()
    await asyncio.gather(task, return_exceptions=True)


async def events(client, sink):
    for _ in range(2000):
        if not sink._pending:
            break
        await asyncio.sleep(0.005)
    await asyncio.sleep(0.02)
    return (await client.list(core.EVENTS, namespace="default")).items


async def test_recorded_event_has_source_object_reason_and_message(api_client, sink):
    sink.recorder("kubelet").warning(POD, "BackOff", "restarting failed container")
    (event,) = await events(api_client, sink)
    assert (event.type, event.reason, event.message) == ("Warning", "BackOff", "restarting failed container")
    assert (event.involved_object.kind, event.involved_object.name, event.involved_object.uid) == (
        "Pod",
        "web",
        "u1",
    )
    assert event.source.component == "kubelet"
    assert event.count == 1


async def test_recording_the_same_kubernetes_event_again_increments_its_count(api_client, sink, time):
    recorder = sink.recorder("kubelet")
    for _ in range(3):
        recorder.normal(POD, "Pulled", "image there")
        await events(api_client, sink)
        time.now += 10
    (event,) = await events(api_client, sink)
    assert event.count == 3
    assert event.last_timestamp > event.first_timestamp


async def test_kubernetes_event_repeated_after_an_hour_is_stored_as_a_new_event_object(
    api_client, sink, time
):
    recorder = sink.recorder("kubelet")
    recorder.normal(POD, "Pulled", "image there")
    await events(api_client, sink)
    time.now += 3600
    recorder.normal(POD, "Pulled", "image there")
    assert [event.count for event in await events(api_client, sink)] == [1, 1]


async def test_many_similar_kubernetes_events_are_combined_into_one_event_object(api_client, sink):
    recorder = sink.recorder("kubelet")
    for number in range(MAX_SIMILAR + 5):
        recorder.normal(POD, "Failed", f"attempt {number}")
    found = await events(api_client, sink)
    (combined,) = [event for event in found if event.message.startswith("(combined from similar events): ")]
    assert (combined.count, combined.message.rpartition(": ")[2]) == (5, f"attempt {MAX_SIMILAR + 4}")
    assert len(found) == MAX_SIMILAR + 1


async def test_event_recorder_drops_the_excess_of_a_burst_and_accepts_events_again_later(
    api_client, sink, time
):
    recorder = sink.recorder("kubelet")
    for number in range(BURST + 20):
        recorder.normal(POD, f"Reason{number}", "text")
    assert sink.dropped == 20
    time.now += 301
    recorder.normal(POD, "Late", "text")
    assert sink.dropped == 20
    assert "Late" in {event.reason for event in await events(api_client, sink)}


async def test_repeated_warning_does_not_displace_a_warning_with_another_reason(api_client, sink):
    recorder = sink.recorder("volume-controller")
    for number in range(BURST + 1):
        recorder.warning(POD, "VolumeChangeFailed", f"text {number}")
    recorder.warning(POD, "VolumeFailover", "text")
    assert sink.dropped == 1
    assert "VolumeFailover" in {event.reason for event in await events(api_client, sink)}


class BarrierTransport:
    """A transport that blocks requests until `parties` of them are in flight."""

    def __init__(self, transport, parties):
        self.transport = transport
        self.barrier = asyncio.Barrier(parties)

    async def do(self, call):
        await self.barrier.wait()
        return await self.transport.do(call)


async def test_event_recorder_writes_queued_events_to_the_api_server_concurrently(
    api_client, api_transport, time
):
    sink = EventBroadcaster(Client(BarrierTransport(api_transport, 5)), time)
    for number in range(5):
        sink.recorder("kubelet").normal(pod(f"p{number}"), "Killing", "text")
    task = asyncio.create_task(sink.run())
    assert len(await events(api_client, sink)) == 5
    task.cancel()


async def test_event_recorder_drops_kubernetes_events_when_its_queue_is_full(api_client, time):
    sink = EventBroadcaster(api_client, time)
    for number in range(QUEUE_SIZE + 50):
        sink.recorder("kubelet").normal(pod(f"p{number}"), "Killing", "text")
    assert (len(sink._pending), sink.dropped) == (QUEUE_SIZE, 50)


async def test_event_recorder_continues_with_later_events_after_one_api_write_fails(api_client, sink):
    gone = core_v1.Pod(
        metadata=meta_v1.ObjectMeta(name="x", namespace="nowhere", uid="x"), spec=core_v1.PodSpec()
    )
    sink.recorder("kubelet").normal(gone, "Killing", "text")
    sink.recorder("kubelet").normal(POD, "Killing", "text")
    assert len(await events(api_client, sink)) == 1
