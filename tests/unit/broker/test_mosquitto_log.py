"""The broker's log, to which strangers add lines."""

import asyncio

import pytest

from edgekube.broker.mosquitto import MAX_LOG_BYTES, limit_log
from edgekube.lib.aio import drop

pytestmark = pytest.mark.attack("LAN host", "sends what the server keeps")


async def test_a_large_log_is_emptied(tmp_path):
    path = tmp_path / "mosquitto.log"
    path.write_bytes(bytes(MAX_LOG_BYTES + 1))
    task = asyncio.create_task(limit_log(path))
    async with asyncio.timeout(20):
        while path.stat().st_size:
            await asyncio.sleep(0.001)
    await drop(task)
