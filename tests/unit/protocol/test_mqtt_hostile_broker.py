"""Tests that a malicious MQTT broker cannot make the client use much memory.

Any host on the LAN can answer for a name such as `mqtt://homeassistant.local`.
"""

import asyncio
import contextlib

import pytest

from edgekube.lib.aio import cancel_and_wait
from edgekube.protocol.base import Message
from edgekube.protocol.mqtt import MqttTransport
from edgekube.protocol.options import TransportOptions
from edgekube.server.dashboards.mqtt.publisher import MAX_SUBJECTS, RetainedPublisher
from edgekube.server.dashboards.mqtt.topics import DashboardTopics
from edgekube.testing.transport import MemoryBroker, MemoryTransport

pytestmark = pytest.mark.attack("LAN host", "impersonates an image registry or an MQTT broker")

CONNACK = b"\x20\x03\0\0\0"
ANSWERS = {
    "a message of 256 MB": b"\x30\xff\xff\xff\x7f",
    "2 MB of properties": b"\x40\xff\xff\x7f",
    "a message to keep until it is released": b"\x34\x06\0\x01a\0\x01\0",
    "half a message": b"\x30\x01\0",
    "nothing": b"",
}


@pytest.mark.parametrize("answer", ANSWERS.values(), ids=ANSWERS)
async def test_mqtt_client_disconnects_from_a_broker_that_is_silent_or_sends_oversized_or_invalid_data(
    answer, monkeypatch
):
    monkeypatch.setattr("edgekube.protocol.mqtt.TIMEOUT_SECONDS", 60 if answer else 0.1)
    clients = asyncio.Queue()
    async with await asyncio.start_server(
        lambda *streams: clients.put_nowait(streams), "127.0.0.1", 0
    ) as broker:
        url = f"mqtt://127.0.0.1:{broker.sockets[0].getsockname()[1]}"
        transport = MqttTransport(
            TransportOptions(brokers=(url,), client_id="a", keep_alive_seconds=300), jitter=lambda: 1e6
        )
        connected = asyncio.Event()
        transport.on_connection_change(lambda _state: connected.set())
        task = asyncio.create_task(transport.run())
        reader, writer = await clients.get()
        try:
            await reader.read(1)
            if answer:
                writer.write(CONNACK)
                await connected.wait()
                writer.write(answer)
            with contextlib.suppress(ConnectionError):
                await asyncio.wait_for(reader.read(), 15)
        finally:
            writer.close()
            await cancel_and_wait(task)


async def test_rejected_subscription_is_requested_again(monkeypatch):
    monkeypatch.setattr("edgekube.protocol.mqtt.RESUBSCRIBE_SECONDS", 0.01)
    clients = asyncio.Queue()
    async with await asyncio.start_server(lambda *each: clients.put_nowait(each), "127.0.0.1", 0) as broker:
        url = f"mqtt://127.0.0.1:{broker.sockets[0].getsockname()[1]}"
        transport = MqttTransport(TransportOptions(brokers=(url,), client_id="a"))
        transport.subscribe("commands", print)
        task = asyncio.create_task(transport.run())
        reader, writer = await clients.get()
        try:
            await reader.read(1000)
            writer.write(CONNACK)
            for reason_code in (b"\x87", b"\x01"):
                subscription = await asyncio.wait_for(reader.read(1000), 5)
                assert b"commands" in subscription
                writer.write(b"\x90\x04" + subscription[2:4] + b"\0" + reason_code)
        finally:
            writer.close()
            await cancel_and_wait(task)


async def test_client_detects_that_it_could_not_connect_again(monkeypatch):
    async with await asyncio.start_server(lambda _reader, writer: writer.close(), "127.0.0.1", 0) as broker:
        url = f"mqtt://127.0.0.1:{broker.sockets[0].getsockname()[1]}"
        transport = MqttTransport(TransportOptions(brokers=(url,), client_id="a"))
        assert await transport.can_reconnect()
    monkeypatch.setattr("edgekube.protocol.mqtt.PROBE_TIMEOUT_SECONDS", 0.05)
    assert not await transport.can_reconnect()


async def test_dashboard_publisher_tracks_a_limited_number_of_node_names_from_retained_mqtt_messages():
    publisher = RetainedPublisher(
        MemoryTransport(MemoryBroker(), client_id="a"),
        DashboardTopics("c"),
        server_backup_time=str,
        caches={"node": ()},
        problems=(),
    )
    for number in range(MAX_SUBJECTS + 1):
        publisher._availability_received(Message(f"edgekube/c/node/{number}/availability", b"x", retain=True))
    assert len(publisher._sent) == MAX_SUBJECTS
