"""Anybody on the LAN can answer for `mqtt://homeassistant.local`; the client hangs up before it keeps much."""

import asyncio
import contextlib

import pytest

from edgekube.dashboards.mqtt.publisher import MAX_SUBJECTS, RetainedPublisher
from edgekube.dashboards.mqtt.topics import DashboardTopics
from edgekube.lib.aio import drop
from edgekube.testing.transport import MemoryBroker, MemoryTransport
from edgekube.transport.base import Message
from edgekube.transport.mqtt import MqttTransport
from edgekube.transport.options import TransportOptions

pytestmark = pytest.mark.attack("LAN host", "answers in a registry's or broker's place")

CONNACK = b"\x20\x03\0\0\0"
ANSWERS = {
    "a message of 256 MB": b"\x30\xff\xff\xff\x7f",
    "2 MB of properties": b"\x40\xff\xff\x7f",
    "a message to keep until it is released": b"\x34\x06\0\x01a\0\x01\0",
    "half a message": b"\x30\x01\0",
    "nothing": b"",
}


@pytest.mark.parametrize("answer", ANSWERS.values(), ids=ANSWERS)
async def test_it_sends(answer, monkeypatch):
    monkeypatch.setattr("edgekube.transport.mqtt.TIMEOUT_SECONDS", 60 if answer else 0.1)
    clients = asyncio.Queue()
    async with await asyncio.start_server(lambda *ends: clients.put_nowait(ends), "127.0.0.1", 0) as broker:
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
            await drop(task)


async def test_it_names_boards_without_end():
    publisher = RetainedPublisher(
        MemoryTransport(MemoryBroker(), client_id="a"), DashboardTopics("c"), caches={"node": ()}
    )
    for number in range(MAX_SUBJECTS + 1):
        publisher._availability_received(Message(f"edgekube/c/node/{number}/availability", b"x", retain=True))
    assert len(publisher._sent) == MAX_SUBJECTS
