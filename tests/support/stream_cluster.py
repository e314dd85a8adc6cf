"""A fixture that serves the API with one simulated pod for log, exec and port-forward requests."""

import pytest

from tests.support.served_api import serving
from tests.support.streaming_node import connected, start_pod


@pytest.fixture
async def cluster(schemas, tmp_path):
    async with connected() as gateway, serving(schemas, tmp_path, gateway=gateway) as found:
        await start_pod(found)
        yield found
