"""Tests when the agent can open a tunnel to other sites."""

from unittest.mock import Mock

import pytest

from edgekube.agent.app import sites
from edgekube.api.edge.reserved_ports import FORWARDED_BROKER
from edgekube.host.network.base import NetworkError
from edgekube.host.network.wireguard import linux


async def test_node_with_a_websocket_opens_no_tunnel_and_names_the_remedy(monkeypatch):
    monkeypatch.setattr(linux, "open_tunnel", open_tunnel := Mock())
    monkeypatch.setattr(sites, "Sites", coordinator := Mock())
    parts = Mock()
    sites.SiteRoutes(Mock(), parts, name="pi", probe_key="00", resync=Mock())
    access = coordinator.call_args.kwargs["access"]

    parts.transport.brokers.return_value = [("127.0.0.1", FORWARDED_BROKER)]
    with pytest.raises(NetworkError, match=r"wss:// has no tunnel.*PreferSameZone"):
        access.open()
    open_tunnel.assert_not_called()

    parts.transport.brokers.return_value = [("127.0.0.1", 8883)]
    assert access.open() is open_tunnel.return_value
