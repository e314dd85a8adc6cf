"""Test the agent's connection to the hub, with a fake hub and with no hub at all."""

import asyncio
from contextlib import asynccontextmanager, suppress

import msgspec
import pytest

from edgekube.agent.link import NodeLink
from edgekube.api.resource import Key
from edgekube.api.types import core_v1, meta_v1
from edgekube.lib.filesystem.checked import copy_of
from edgekube.lib.problems import Problems
from edgekube.protocol.base import Disconnected, Message
from edgekube.protocol.sequence import SequenceSender, decode, decode_body
from edgekube.protocol.topics import Topics
from edgekube.protocol.wire import (
    Ack,
    Bundle,
    MessageKind,
    ObjectDelta,
    Objects,
    Reply,
    Request,
    Resync,
    SnapshotEnd,
    Token,
)
from edgekube.testing.transport import MemoryBroker, MemoryTransport

TOPICS = Topics("c")
TIMEOUT_SECONDS = 20
POD = core_v1.Pod(metadata=meta_v1.ObjectMeta(name="a", namespace="default", uid="u"), spec=core_v1.PodSpec())


def delta(pod=POD, version="1"):
    meta = pod.metadata
    return ObjectDelta("v1/pods", meta.namespace, meta.name, version, msgspec.json.encode(pod))


class FakeHub:
    """A fake hub that a test drives one message at a time."""

    def __init__(self):
        self.broker = MemoryBroker()
        self.transport = MemoryTransport(self.broker, client_id="hub")
        self.sender = SequenceSender("hub")
        self.received = asyncio.Queue()
        self.transport.subscribe(TOPICS.from_node("+"), self._receive)

    def _receive(self, message):
        envelope = decode(message.payload)
        is_bundle = envelope.kind == MessageKind.BUNDLE
        for each in decode_body(envelope, Bundle).messages if is_bundle else (envelope,):
            self.received.put_nowait(each)

    async def send(self, kind, body):
        await self.transport.publish(Message(TOPICS.to_node("n1"), self.sender.encode(kind, body)))

    async def wait_for(self, kind, body_type):
        async with asyncio.timeout(TIMEOUT_SECONDS):
            while True:
                envelope = await self.received.get()
                if envelope.kind == kind:
                    return decode_body(envelope, body_type) if body_type else None

    @asynccontextmanager
    async def running(self):
        task = asyncio.create_task(self.transport.run())
        try:
            yield self
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)


@asynccontextmanager
async def running(link):
    task = asyncio.create_task(link.run())
    try:
        yield link
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task


@pytest.fixture
async def hub():
    async with FakeHub().running() as fake_hub:
        yield fake_hub


@pytest.fixture
def make_link(hub, tmp_path):
    def factory(problems=None):
        transport = MemoryTransport(hub.broker, client_id="n1", will=Message(TOPICS.node_will("n1"), b""))
        return NodeLink(
            transport, "c", "n1", tmp_path / "desired-state", clock=lambda: 1000.0, problems=problems
        )

    return factory


async def send_snapshot(hub, *deltas):
    assert (await hub.wait_for(MessageKind.RESYNC, Resync)).digest == {}
    await hub.send(MessageKind.OBJECTS, Objects(deltas))
    await hub.send(MessageKind.SNAPSHOT_END, SnapshotEnd({d.key: d.version for d in deltas}, b"", 0))
    while (await hub.wait_for(MessageKind.ACK, Ack)).node_seq < hub.sender.seq:
        pass


async def test_node_loads_desired_state_from_disk_without_server_or_broker(hub, make_link):
    link = make_link()
    assert not link.cache.pods.synced.is_set()
    async with running(link):
        await send_snapshot(hub, delta())
    hub.broker.stop()
    restarted = make_link()
    assert restarted.cache.pods.synced.is_set()
    assert [pod.metadata.name for pod in restarted.cache.pods] == ["a"]
    async with running(restarted):
        with pytest.raises(Disconnected):
            await restarted.reporter.service_account_token(Key("default", "default"), "", 600, POD)


async def test_node_writes_objects_to_disk_before_acknowledging_them(hub, make_link):
    async with running(make_link()):
        await send_snapshot(hub, delta())
        assert [pod.metadata.name for pod in make_link().cache.pods] == ["a"]


async def test_incomplete_resync_does_not_mark_the_agent_cache_as_synced(hub, make_link):
    async with running(make_link()):
        await hub.wait_for(MessageKind.RESYNC, Resync)
        await hub.send(MessageKind.OBJECTS, Objects((delta(),)))
        await hub.wait_for(MessageKind.ACK, Ack)
    assert not make_link().cache.pods.synced.is_set()


async def test_agent_rebuilds_a_damaged_state_file_by_resyncing_with_the_server(hub, make_link, tmp_path):
    async with running(make_link()):
        await send_snapshot(hub, delta())
    path = tmp_path / "desired-state" / "objects.log"
    for each in (path, copy_of(path)):
        each.write_bytes(b"junk" + each.read_bytes())
    problems = Problems()
    link = make_link(problems)
    assert [problem.reason for problem in problems.current] == ["DesiredStateLost"]
    assert not link.cache.pods.synced.is_set()
    async with running(link):
        await send_snapshot(hub, delta())
        assert link.cache.pods.synced.is_set()
        assert problems.current == ()


async def test_node_resync_without_changes_writes_nothing_to_disk(hub, make_link, tmp_path):
    async with running(make_link()):
        await send_snapshot(hub, delta())
    path = tmp_path / "desired-state" / "objects.log"
    before = path.read_bytes()
    async with running(make_link()):
        assert (await hub.wait_for(MessageKind.RESYNC, Resync)).digest == {"v1/pods/default/a": "1"}
        await hub.send(MessageKind.SNAPSHOT_END, SnapshotEnd({"v1/pods/default/a": "1"}, b"", 0))
        await hub.wait_for(MessageKind.ACK, Ack)
    assert path.read_bytes() == before


async def test_agent_still_lists_objects_of_an_unknown_resource_type_in_its_resync_request(hub, make_link):
    unknown = ObjectDelta("v9/widgets", "default", "w", "1", b"{}")
    async with running(make_link()):
        await send_snapshot(hub, unknown, delta())
    async with running(make_link()):
        assert "v9/widgets/default/w" in (await hub.wait_for(MessageKind.RESYNC, Resync)).digest


async def test_undecodable_object_does_not_block_sync_of_other_objects(hub, make_link):
    bad = ObjectDelta("v1/pods", "default", "bad", "1", b'{"spec": 5}')
    async with running(make_link()) as link:
        await send_snapshot(hub, bad, delta())
        assert [pod.metadata.name for pod in link.cache.pods] == ["a"]
        assert link.cache.pods.synced.is_set()


async def test_agent_sends_disconnect_message_on_clean_stop(hub, make_link):
    async with running(make_link()):
        await hub.wait_for(MessageKind.RESYNC, Resync)
    await hub.wait_for(MessageKind.DISCONNECT, None)


async def test_service_account_token_is_requested_once_and_cached(hub, make_link):
    async with running(make_link()) as link:
        await send_snapshot(hub, delta())
        token_task = asyncio.create_task(
            link.reporter.service_account_token(Key("default", "default"), "", 600, POD)
        )
        request = await hub.wait_for(MessageKind.REQUEST, Request)
        token = Token("secret", "1970-01-01T00:26:40Z")
        await hub.send(MessageKind.REPLY, Reply(request.id, "", msgspec.msgpack.encode(token)))
        assert await asyncio.wait_for(token_task, TIMEOUT_SECONDS) == ("secret", "1970-01-01T00:26:40Z")
        assert (await link.reporter.service_account_token(Key("default", "default"), "", 600, POD))[
            0
        ] == "secret"
        other = asyncio.create_task(
            link.reporter.service_account_token(Key("default", "default"), "x", 600, POD)
        )
        request = await hub.wait_for(MessageKind.REQUEST, Request)
        await hub.send(MessageKind.REPLY, Reply(request.id, "no such account", b""))
        with pytest.raises(Disconnected, match="no such account"):
            await other


async def test_node_does_not_acknowledge_received_objects_when_writing_them_to_disk_fails(
    hub, make_link, tmp_path
):
    link = make_link()
    (tmp_path / "desired-state").write_text("in the way of the folder")
    async with running(link):
        await hub.wait_for(MessageKind.RESYNC, Resync)
        await hub.send(MessageKind.OBJECTS, Objects((delta(),)))
        await asyncio.sleep(0.05)
        assert len(link.cache.pods) == 1
        assert not any(e.kind == MessageKind.ACK for e in hub.received._queue)


async def test_late_end_of_resync_message_from_an_earlier_connection_does_not_remove_pods(hub, make_link):
    late = hub.sender.encode(MessageKind.SNAPSHOT_END, SnapshotEnd({}, b"", 0))
    async with running(make_link()) as link:
        await hub.wait_for(MessageKind.RESYNC, None)
        await hub.send(MessageKind.OBJECTS, Objects((delta(),)))
        await hub.wait_for(MessageKind.ACK, None)
        hub.broker.disconnect("n1")
        await hub.wait_for(MessageKind.RESYNC, None)
        await hub.transport.publish(Message(TOPICS.to_node("n1"), late))
        await hub.send(MessageKind.OBJECTS, Objects(()))
        await hub.wait_for(MessageKind.ACK, None)
        assert len(link.cache.pods) == 1
