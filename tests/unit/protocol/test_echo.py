"""Tests the check that an MQTT broker delivers messages."""

import pytest

from edgekube.protocol.echo import BrokerEcho
from edgekube.protocol.topics import Topics
from edgekube.testing.transport import MemoryBroker, MemoryTransport
from tests.support.tasks import running


@pytest.mark.looptime
async def test_check_passes_only_while_the_broker_delivers_messages():
    broker = MemoryBroker()
    transport = MemoryTransport(broker, client_id="hub")
    echo = BrokerEcho(Topics("farm"))
    echo.attach(transport)
    async with running(transport.run()):
        assert await echo.check() == ""
        broker.drops = lambda _message: True
        assert "did not arrive" in await echo.check()
        broker.stop()
        assert "cannot connect" in await echo.check()
