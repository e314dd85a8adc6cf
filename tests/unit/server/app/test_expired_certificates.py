"""Tests that the peer port and the kubelet port refuse an expired client certificate.

OpenSSL does not verify a certificate again on an open connection or in a resumed session.
"""

import asyncio
import socket
import time
from datetime import UTC, datetime

import aiohttp
import pytest

from edgekube.agent.app.kubelet_api.api_client import ApiClient
from edgekube.agent.app.kubelet_api.connections import serve_connections
from edgekube.agent.app.kubelet_api.server import KubeletApi
from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.etcd.election import ServerIdentity
from edgekube.client.kubeconfig import ClientConfig
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib import pki
from edgekube.server.ha.peer_service import PeerService
from edgekube.server.security import credentials
from tests.support.ports import free_port
from tests.support.served_api import listen_context, serving, tasks_of
from tests.support.tasks import running

pytestmark = pytest.mark.attack("user", "keeps using an expired client certificate")


def skip_a_year(monkeypatch):
    """Advance the clock of Python, but not that of OpenSSL."""
    later = time.time() + 366 * 86400
    monkeypatch.setattr(time, "time", lambda: later)


async def test_peer_port_closes_the_connection_of_an_expired_certificate(tmp_path, monkeypatch):
    monkeypatch.setattr("edgekube.apiserver.store.peers.CONNECT_TIMEOUT_SECONDS", 60)
    monkeypatch.setattr("edgekube.server.ha.peer_service.CONNECT_TIMEOUT_SECONDS", 60)
    options = ServerOptions(
        data_dir=tmp_path, advertise="127.0.0.1", port=free_port() - 1, is_replicated=True
    )
    credentials.prepare(options, ServerPaths(tmp_path))
    service = PeerService(options)
    server = ServerIdentity("one", "127.0.0.1")
    async with tasks_of(service.run({"echo": (str, lambda _peer, text: asyncio.sleep(0, text))})):
        await asyncio.sleep(0)  # The service starts listening before its first await.
        assert await service.call(server, "echo", argument="hello", returns=str) == "hello"
        skip_a_year(monkeypatch)
        with pytest.raises(StoreUnavailable, match="connection"):
            await service.call(server, "echo", argument="hello", returns=str)


async def test_kubelet_port_refuses_an_expired_certificate(schemas, tmp_path, monkeypatch):
    async with serving(schemas, tmp_path) as cluster:
        api = ApiClient(ClientConfig(cluster.url, cluster.ca.certificate, token="admin-token"))
        files = [str(tmp_path / name) for name in ("server.crt", "server.key", "ca.crt")]
        kubelet = KubeletApi(api, "pi", open_stream=None)
        context = listen_context(*files[:2], authority=files[2])
        sock = socket.create_server(("127.0.0.1", 0))
        server = serve_connections(sock, kubelet.serve, limits=kubelet.limits, context=context)
        url = f"https://127.0.0.1:{sock.getsockname()[1]}/healthz"
        pair = pki.issue(
            cluster.ca, pki.Subject(name="ann", organizations=("system:masters",)), datetime.now(UTC)
        )
        tls = ClientConfig(
            url, cluster.ca.certificate, certificate=pair.certificate, key=pair.key
        ).ssl_context()
        async with running(server), aiohttp.ClientSession() as session:
            async with session.get(url, ssl=tls) as response:
                assert await response.text() == "ok"
            skip_a_year(monkeypatch)
            async with session.get(url, ssl=tls) as response:
                assert response.status == 401
