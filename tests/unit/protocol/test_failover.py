"""Tests when the broker watch checks the connection. tests/contract/test_transport.py uses real brokers."""

import asyncio

import pytest

from edgekube.protocol.failover import RESPONSE_TIMEOUT_SECONDS, BrokerWatch
from tests.support.tasks import running

BROKERS = [("mqtts", "127.0.0.1", 1), ("mqtts", "127.0.0.1", 2)]


@pytest.mark.looptime
@pytest.mark.parametrize(("is_answered", "expected_pings"), [(False, 1), (True, 0)])
async def test_message_sent_before_the_watch_starts_causes_a_ping_unless_answered(
    is_answered, expected_pings
):
    pings = []

    async def ping():
        pings.append(True)

    watch = BrokerWatch()
    watch.record_sent()
    if is_answered:
        watch.record_received()
    async with running(watch.wait_for_failover(BROKERS[0], lambda: BROKERS, ping=ping)):
        await asyncio.sleep(5 * RESPONSE_TIMEOUT_SECONDS)
    assert len(pings) == expected_pings
