"""Tests how the agent finds the proxies whose traffic counts against its data budget."""

import socket
from unittest.mock import Mock

from edgekube.agent.app import proxy_addresses
from edgekube.agent.app.proxy_addresses import ProxyAddresses


async def test_proxy_keeps_its_address_while_the_lookup_fails(monkeypatch):
    monkeypatch.setattr(proxy_addresses, "REFRESH_SECONDS", 0)
    proxies = ProxyAddresses({"https_proxy": "localhost:3128"})
    assert ("127.0.0.1", 3128) in await proxies.current()
    monkeypatch.setattr(socket, "getaddrinfo", Mock(side_effect=socket.gaierror))
    assert ("127.0.0.1", 3128) in await proxies.current()


async def test_invalid_proxy_has_no_address():
    assert not await ProxyAddresses({"HTTPS_PROXY": "socks5://localhost"}).current()
