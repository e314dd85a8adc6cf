"""Tests how often the MQTT transport tries to connect."""

import asyncio
import errno
from unittest.mock import AsyncMock

import pytest

from edgekube.lib.aio import cancel_and_wait
from edgekube.protocol.mqtt import MqttTransport
from edgekube.protocol.options import TransportOptions

pytestmark = pytest.mark.looptime


@pytest.mark.parametrize(("code", "is_frequent"), [(errno.ECONNREFUSED, True), (errno.ETIMEDOUT, False)])
async def test_attempts_are_frequent_only_after_a_start_and_if_they_cost_the_server_nothing(
    code, is_frequent
):
    transport = MqttTransport(TransportOptions(brokers=("mqtt://127.0.0.1:1",), client_id="pi"))
    transport._connect = connect = AsyncMock(side_effect=OSError(code, "injected"))
    running = asyncio.create_task(transport.run())
    await asyncio.sleep(50)
    assert transport.is_server_starting() is is_frequent
    await asyncio.sleep(150)
    assert not transport.is_server_starting()
    early = connect.call_count
    await asyncio.sleep(200)
    await cancel_and_wait(running)
    assert (early > 100) is is_frequent
    assert connect.call_count - early <= 21
