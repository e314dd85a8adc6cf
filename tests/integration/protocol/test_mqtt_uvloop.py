"""Tests the MQTT transport on uvloop against a real broker."""

import asyncio

import pytest
import uvloop

from edgekube.protocol.base import Message
from tests.support.mqtt import MqttLab, inbox, running, take


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_mqtt_transport_on_uvloop_delivers_in_order_and_survives_broker_restart(tmp_path):
    async def scenario():
        lab = MqttLab(tmp_path)
        await lab.start_broker()
        hub = lab.open("hub")
        node = lab.open("n1")
        received = inbox(node, "ek/c/n/n1/down")
        async with running(hub, node):
            await asyncio.gather(*(hub.publish(Message("ek/c/n/n1/down", b"%d" % n)) for n in range(500)))
            assert [m.payload for m in await take(received, 500)] == [b"%d" % n for n in range(500)]
            await lab.kill_broker()
            await lab.start_broker()
            while True:
                try:
                    await hub.publish(Message("ek/c/n/n1/down", b"again"))
                except Exception:
                    await asyncio.sleep(0.02)
                    continue
                if received.qsize():
                    break
                await asyncio.sleep(0.02)
        await lab.kill_broker()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(scenario())
