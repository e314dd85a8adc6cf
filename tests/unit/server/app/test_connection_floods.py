"""Tests that the auxiliary ports keep serving legitimate clients during a connection flood.

An unauthenticated client holds connections open, from one or many loopback addresses.
"""

import asyncio
import contextlib
import socket
from datetime import UTC, datetime

import pytest

from edgekube.agent.app.kubelet_api.api_client import ApiClient
from edgekube.agent.app.kubelet_api.connections import serve_connections
from edgekube.agent.app.kubelet_api.server import KubeletApi
from edgekube.agent.network.services.health_check_ports import HealthCheckServer, ServiceHealthCheck
from edgekube.api.resource import Key
from edgekube.apiserver.store.peers import PeerConnection
from edgekube.client.kubeconfig import ClientConfig
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib import pki
from edgekube.lib.aio import abort, cancel_and_wait
from edgekube.server.dashboards.web import local_server
from edgekube.server.ha.peer_service import MAX_HANDSHAKES, PeerService
from edgekube.server.ha.state import peer_tls
from tests.support.ports import free_port

pytestmark = pytest.mark.attack("LAN host", "exhausts connections with idle clients and slow uploads")


@contextlib.asynccontextmanager
async def serving(server, port):
    task = asyncio.create_task(server)
    writers = []

    async def connect(source="127.0.0.1"):
        while True:
            with contextlib.suppress(ConnectionRefusedError):
                reader, writer = await asyncio.open_connection("127.0.0.1", port, local_addr=(source, 0))
                writers.append(writer)
                return reader, writer
            await asyncio.sleep(0.01)

    try:
        async with asyncio.timeout(30):
            yield connect
    finally:
        for writer in writers:
            abort(writer.transport)
        await cancel_and_wait(task)


async def test_server_to_server_port_stays_usable_during_connection_flood(tmp_path, monkeypatch):
    monkeypatch.setattr("edgekube.server.ha.peer_service.CONNECT_TIMEOUT_SECONDS", 60)
    options = ServerOptions(data_dir=tmp_path, advertise="127.0.0.1", port=free_port() - 1)
    tls = peer_tls(ServerPaths(tmp_path))
    now = datetime.now(UTC)
    authority = pki.new_authority("peers", now)
    authority.save(tls.authority, tmp_path / "ca.key")
    pki.issue(authority, pki.Subject(name="a", hosts=("127.0.0.1",), is_peer=True), now).save(
        tls.certificate, tls.key
    )
    service = PeerService(options)
    received = asyncio.Queue()
    methods = {"say": (str, lambda _connection, text: received.put(text))}

    async def flood():
        for number in range(MAX_HANDSHAKES + 20):
            await connect(f"127.0.1.{number}")

    async def send_message(reader, writer):
        await writer.start_tls(tls.context(), server_hostname="127.0.0.1")
        PeerConnection(reader, writer).notify("say", "hello")
        assert await received.get() == "hello"

    async with serving(service.run(methods), options.peer_port) as connect:
        await flood()
        await send_message(*await connect())
        slow = await connect()
        await flood()
        await send_message(*slow)


async def test_health_check_port_serves_load_balancer_during_connection_flood():
    checks = HealthCheckServer(hosts=["127.0.0.1"])
    port = free_port()
    key = Key("a", "web")
    checks.put(key, ServiceHealthCheck(key, port, 1))
    async with serving(checks.run(), port) as connect:
        for _ in range(80):
            await connect("127.0.1.1")
        reader, writer = await connect()
        writer.write(b"GET / HTTP/1.1\r\n\r\n")
        assert b" 200 " in await reader.read()


async def test_dashboard_closes_connection_with_oversized_request_headers():
    sock = socket.create_server(("127.0.0.1", 0))
    page = local_server.serve(ClientConfig("http://127.0.0.1:1"), sock, facts={}, show=print)
    async with serving(page, sock.getsockname()[1]) as connect:
        reader, writer = await connect()
        writer.write(b"GET / HTTP/1.1\r\nHost: x\r\n" + b"X: %b\r\n" % (b"a" * 8000) * 10 + b"\r\n")
        with pytest.raises((ConnectionError, asyncio.IncompleteReadError)):
            await reader.readexactly(1)


async def test_kubelet_api_rate_limits_unknown_tokens_per_source_address():
    api = KubeletApi(ApiClient(ClientConfig("https://127.0.0.1:1", insecure=True)), "pi", open_stream=None)
    sock = socket.create_server(("127.0.0.1", 0))
    codes = []
    server = serve_connections(sock, api.serve, limits=api.limits, context=None)
    async with serving(server, sock.getsockname()[1]) as connect:
        for source in [*["127.0.1.1"] * 25, "127.0.0.1"]:
            reader, writer = await connect(source)
            writer.write(b"GET /metrics HTTP/1.0\r\nAuthorization: Bearer guessed\r\n\r\n")
            codes.append(int((await reader.read()).split()[1]))
    assert 429 in codes
    assert codes[0] == codes[-1] == 503
