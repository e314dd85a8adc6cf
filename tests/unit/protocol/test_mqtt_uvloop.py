"""Tests for the real MQTT transport on uvloop, the event loop that the server uses."""

import asyncio
import socket
import struct

import pytest
import uvloop

from edgekube.protocol.mqtt import open_transport
from edgekube.protocol.options import TransportOptions
from tests.support.mqtt import running


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_mqtt_transport_detects_a_connection_reset_even_while_received_messages_are_unread():
    async def broker(reader, writer):
        await reader.read(1000)
        writer.write(b"\x20\x03\0\0\0")
        await connected.wait()
        writer.write(b"\x30\x04\0\x01t\0" * 50)
        writer.get_extra_info("socket").setsockopt(
            socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)
        )
        writer.close()

    async def scenario():
        async with await asyncio.start_server(broker, "127.0.0.1", 0) as server:
            url = f"mqtt://127.0.0.1:{server.sockets[0].getsockname()[1]}"
            client = open_transport(TransportOptions(brokers=(url,), client_id="c"))
            changed = asyncio.Event()
            async with running(client), asyncio.timeout(20):
                client.on_connection_change(lambda _state: changed.set())
                connected.set()
                await changed.wait()

    connected = asyncio.Event()
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(scenario())
