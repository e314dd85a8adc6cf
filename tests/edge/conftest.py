import pytest

from edge.simulation import simulated_cluster
from edgekube.apiserver.authn.service_accounts import ServiceAccountTokenConfig
from edgekube.apiserver.server import ApiServerConfig
from edgekube.lib import pki
from edgekube.testing import transport as memory


@pytest.fixture
async def cluster(api_server, tmp_path, monkeypatch):
    monkeypatch.setattr(memory, "RECONNECT_SECONDS", 1.0)
    async with simulated_cluster(api_server, tmp_path) as running:
        yield running


@pytest.fixture
def api_config():
    return ApiServerConfig(
        account_tokens=ServiceAccountTokenConfig(key=pki.new_key(), issuer="test", audiences=("test",))
    )
