"""Tests for one transport that spans several brokers, and for several stream gateways on one broker."""

import asyncio
from functools import partial

import pytest

from edgekube.api.errors import Timeout
from edgekube.lib.aio import cancel_and_wait
from edgekube.protocol.base import STDIN, Disconnected, Message, StreamClosed, StreamRequest
from edgekube.protocol.multi_broker import MultiBrokerTransport
from edgekube.protocol.streams import NodeStreamGateway, StreamServer
from edgekube.protocol.topics import Topics
from edgekube.testing.transport import MemoryBroker, MemoryTransport
from tests.support import waiting

TOPICS = Topics("c")


@pytest.fixture
async def start():
    tasks = []
    yield lambda *parts: tasks.extend(asyncio.create_task(part.run()) for part in parts)
    await cancel_and_wait(*tasks)


until = partial(waiting.until, seconds=None, interval=0)


def multi_broker_transport(brokers, name, will=None, **options):
    transport = MultiBrokerTransport(
        lambda url: MemoryTransport(brokers[url], client_id=name, will=will), TOPICS, **options
    )
    transport.set_brokers(brokers, alive=brokers)
    return transport


async def test_server_replies_through_the_current_broker_of_a_node_and_ignores_a_stale_mqtt_last_will(start):
    brokers = {"a": MemoryBroker(), "b": MemoryBroker()}
    received = []
    sent = []
    hub = multi_broker_transport(brokers, "hub")
    for topic in (TOPICS.from_node("+"), TOPICS.node_will("+")):
        hub.subscribe(topic, lambda message: received.append(message.payload))
    start(hub)
    await until(lambda: all(broker.is_connected("hub") for broker in brokers.values()))
    brokers["b"].route("n", Message(TOPICS.from_node("n"), b"moved"))
    await until(lambda: received)
    brokers["a"].route("n", Message(TOPICS.node_will("n"), b"late"))
    brokers["a"].route("m", Message(TOPICS.from_node("m"), b"next"))
    await until(lambda: b"next" in received)
    assert received == [b"moved", b"next"]
    for url, broker in brokers.items():
        broker.taps.append(lambda *_, url=url: sent.append(url))
    await hub.publish(Message(TOPICS.to_node("n"), b""))
    await hub.publish(Message(TOPICS.broadcast, b""))
    assert sorted(sent) == ["a", "b", "b"]


async def test_server_cannot_publish_mqtt_messages_after_losing_leadership(start):
    broker = MemoryBroker()
    sent = []
    is_leader = True
    broker.taps.append(lambda *message: sent.append(message))
    start(hub := multi_broker_transport({"a": broker}, "hub", is_entitled=lambda: is_leader))
    await until(lambda: broker.is_connected("hub"))
    await hub.publish(Message(TOPICS.broadcast, b"in time"))
    is_leader = False
    with pytest.raises(Disconnected):
        await hub.publish(Message(TOPICS.broadcast, b"late"))
    assert len(sent) == 1


async def test_exec_stream_to_a_node_survives_when_another_server_disconnects_from_the_mqtt_broker(start):
    async def echo(_request, stream):
        while frame := await stream.receive():
            await stream.send(*frame)

    brokers = {"a": MemoryBroker(), "b": MemoryBroker()}
    node = MemoryTransport(brokers["b"], client_id="n")
    transports = {
        name: multi_broker_transport(brokers, name, Message(TOPICS.hub_will, name.encode())) for name in "xy"
    }
    gateway, other = (NodeStreamGateway(each, TOPICS, prefix=name) for name, each in transports.items())
    transports["x"].on_node_unreachable(gateway.node_disconnected)
    start(StreamServer(node, TOPICS, "n", echo), gateway, other, node, *transports.values())
    await until(lambda: all(map(brokers["b"].is_connected, "nxy")))
    stream = await gateway.open("n", StreamRequest(kind="exec"))
    for iteration in range(6):
        if iteration == 3:
            brokers["b"].disconnect("y")
        await stream.send(STDIN, b"ping")
        assert await stream.receive() == (STDIN, b"ping")
    brokers["b"].stop()
    with pytest.raises(StreamClosed):
        await stream.receive()


@pytest.mark.looptime
async def test_log_stream_is_retried_until_node_connects_but_exec_is_not(start):
    async def send_kind(request, stream):
        await stream.send(STDIN, request.kind.encode())

    brokers = {"a": MemoryBroker()}
    transport = multi_broker_transport(brokers, "x")
    node = MemoryTransport(brokers["a"], client_id="n")
    start(gateway := NodeStreamGateway(transport, TOPICS), transport)
    await asyncio.sleep(1)
    log, command = (
        asyncio.create_task(gateway.open("n", StreamRequest(kind=kind))) for kind in ("log", "exec")
    )
    await asyncio.sleep(3)
    start(StreamServer(node, TOPICS, "n", send_kind), node)
    assert await (await log).receive() == (STDIN, b"log")
    with pytest.raises(Timeout):
        await command
