"""One transport over several brokers, and several stream gateways at one."""

import asyncio
from functools import partial

import pytest

from edgekube.api.errors import Timeout
from edgekube.lib.aio import drop
from edgekube.testing.transport import MemoryBroker, MemoryTransport
from edgekube.transport.base import STDIN, Disconnected, Message, StreamClosed, StreamRequest
from edgekube.transport.multi_broker import MultiBrokerTransport
from edgekube.transport.streams import NodeStreamGateway, StreamServer
from edgekube.transport.topics import Topics
from tests.support import waiting

TOPICS = Topics("c")


@pytest.fixture
async def start():
    tasks = []
    yield lambda *parts: tasks.extend(asyncio.create_task(part.run()) for part in parts)
    await drop(*tasks)


until = partial(waiting.until, seconds=None, interval=0)


def over(brokers, name, will=None, **options):
    transport = MultiBrokerTransport(
        lambda url: MemoryTransport(brokers[url], client_id=name, will=will), TOPICS, **options
    )
    transport.set_brokers(brokers, alive=brokers)
    return transport


async def test_a_node_is_answered_where_it_was_heard_and_a_late_will_is_ignored(start):
    brokers = {"a": MemoryBroker(), "b": MemoryBroker()}
    heard = []
    sent = []
    hub = over(brokers, "hub")
    for topic in (TOPICS.from_node("+"), TOPICS.node_will("+")):
        hub.subscribe(topic, lambda message: heard.append(message.payload))
    start(hub)
    await until(lambda: all(broker.is_connected("hub") for broker in brokers.values()))
    brokers["b"].route("n", Message(TOPICS.from_node("n"), b"moved"))
    await until(lambda: heard)
    brokers["a"].route("n", Message(TOPICS.node_will("n"), b"late"))
    brokers["a"].route("m", Message(TOPICS.from_node("m"), b"next"))
    await until(lambda: b"next" in heard)
    assert heard == [b"moved", b"next"]
    for url, broker in brokers.items():
        broker.taps.append(lambda *_, url=url: sent.append(url))
    await hub.publish(Message(TOPICS.to_node("n"), b""))
    await hub.publish(Message(TOPICS.broadcast, b""))
    assert sorted(sent) == ["a", "b", "b"]


async def test_a_deposed_hub_tells_boards_nothing(start):
    broker = MemoryBroker()
    sent = []
    leads = True
    broker.taps.append(lambda *message: sent.append(message))
    start(hub := over({"a": broker}, "hub", is_entitled=lambda: leads))
    await until(lambda: broker.is_connected("hub"))
    await hub.publish(Message(TOPICS.broadcast, b"in time"))
    leads = False
    with pytest.raises(Disconnected):
        await hub.publish(Message(TOPICS.broadcast, b"late"))
    assert len(sent) == 1


async def test_a_gateway_leaves_the_streams_of_another_alone(start):
    async def echo(_request, stream):
        while frame := await stream.receive():
            await stream.send(*frame)

    brokers = {"a": MemoryBroker(), "b": MemoryBroker()}
    node = MemoryTransport(brokers["b"], client_id="n")
    transports = {name: over(brokers, name, Message(TOPICS.hub_will, name.encode())) for name in "xy"}
    ours, other = (NodeStreamGateway(each, TOPICS, prefix=name) for name, each in transports.items())
    transports["x"].on_node_unreachable(ours.node_disconnected)
    start(StreamServer(node, TOPICS, "n", echo), ours, other, node, *transports.values())
    await until(lambda: all(map(brokers["b"].is_connected, "nxy")))
    stream = await ours.open("n", StreamRequest(kind="exec"))
    for turn in range(6):
        if turn == 3:
            brokers["b"].disconnect("y")
        await stream.send(STDIN, b"ping")
        assert await stream.receive() == (STDIN, b"ping")
    brokers["b"].stop()
    with pytest.raises(StreamClosed):
        await stream.receive()


@pytest.mark.looptime
async def test_a_log_reaches_a_node_that_was_between_brokers_and_no_command_is_repeated(start):
    async def tell(request, stream):
        await stream.send(STDIN, request.kind.encode())

    brokers = {"a": MemoryBroker()}
    transport = over(brokers, "x")
    node = MemoryTransport(brokers["a"], client_id="n")
    start(gateway := NodeStreamGateway(transport, TOPICS), transport)
    await asyncio.sleep(1)
    log, command = (
        asyncio.create_task(gateway.open("n", StreamRequest(kind=kind))) for kind in ("log", "exec")
    )
    await asyncio.sleep(3)
    start(StreamServer(node, TOPICS, "n", tell), node)
    assert await (await log).receive() == (STDIN, b"log")
    with pytest.raises(Timeout):
        await command
