import pytest

from edge.simulation import simulated_cluster
from edgekube.transport import memory


@pytest.fixture
async def cluster(api_server, tmp_path, monkeypatch):
    monkeypatch.setattr(memory, "RECONNECT_SECONDS", 1.0)
    async with simulated_cluster(api_server, tmp_path) as running:
        yield running
