"""Tests the size limit of the broker's log, which unauthenticated clients can cause to grow."""

import asyncio

import pytest

from edgekube.lib.aio import cancel_and_wait
from edgekube.server.broker.mosquitto import MAX_LOG_BYTES, limit_log

pytestmark = pytest.mark.attack("LAN host", "fills the server's memory or logs without credentials")


async def test_broker_log_is_truncated_when_it_exceeds_the_size_limit(tmp_path):
    path = tmp_path / "mosquitto.log"
    path.write_bytes(bytes(MAX_LOG_BYTES + 1))
    task = asyncio.create_task(limit_log(path))
    async with asyncio.timeout(20):
        while path.stat().st_size:
            await asyncio.sleep(0.001)
    await cancel_and_wait(task)
