"""Fixtures that run a whole cluster in one process and in virtual time."""

import pytest

from edgekube.apiserver.authn.service_accounts import ServiceAccountTokenConfig
from edgekube.apiserver.server import ApiServerConfig
from edgekube.lib import pki
from edgekube.testing import transport as memory
from tests.support.simulated_cluster import simulated_cluster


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
