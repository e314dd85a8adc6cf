"""Tests when the addresses of the brokers are resolved."""

import socket
from unittest.mock import AsyncMock, Mock

from edgekube.agent.network.routing import broker_guard


async def test_name_is_resolved_again_only_after_a_failure(monkeypatch):
    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", ("192.0.2.1", 0))]
    resolve = AsyncMock(side_effect=[socket.gaierror(), found])
    ensure = Mock()
    monkeypatch.setattr(broker_guard.asyncio.get_running_loop(), "getaddrinfo", resolve)
    monkeypatch.setattr(broker_guard.broker_filter, "ensure", ensure)
    transport = Mock(connected_host="server", brokers=lambda: [("server", 8883)])
    guard = broker_guard.BrokerGuard(transport, ["10.244.0.0/16"])
    for _ in range(3):
        await guard.reconcile()
    assert ensure.call_args.args[1] == {("192.0.2.1", 8883)}
    assert resolve.await_count == 2
