"""Tests how often the MQTT transport tries to connect, and how often it logs a failure."""

import asyncio
import errno
import logging
from unittest.mock import AsyncMock

import aiomqtt
import pytest

from edgekube.lib.aio import cancel_and_wait
from edgekube.protocol.mqtt import MqttTransport
from edgekube.protocol.options import TransportOptions
from tests.support import tasks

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


class Client:
    """An MQTT client whose login fails with `error`, or that stays connected if `error` is empty."""

    def __init__(self, error):
        self._error = error
        self.messages = self

    async def __aenter__(self):
        if self._error:
            raise aiomqtt.MqttError(self._error)

    async def __aexit__(self, *_error):
        pass

    async def __aiter__(self):
        yield await asyncio.Event().wait()


async def test_each_cause_is_logged_once_per_outage_although_the_brokers_fail_differently(caplog):
    caplog.set_level(logging.INFO)
    errors = {1: "certificate revoked", 2: "connection refused", 3: "certificate revoked"}
    brokers = tuple(f"mqtt://127.0.0.1:{port}" for port in errors)
    transport = MqttTransport(TransportOptions(brokers=brokers, client_id="pi"))
    is_outage = True
    transport._create_client = lambda _scheme, _host, port: Client(errors[port] if is_outage else "")
    async with tasks.running(transport.run()):
        for outages in (1, 2):
            await asyncio.sleep(100)
            assert caplog.text.count("certificate revoked") == outages
            assert caplog.text.count("connection refused") == outages
            is_outage = False
            await asyncio.sleep(100)
            assert transport.connected_host
            is_outage = True
            transport.reconnect()
