"""Tests which of restic's requests reach the server, and when."""

import asyncio
import contextlib
import socket

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from edgekube.agent.kubelet.local_volumes.backups.gateway import Gateway, Refused
from edgekube.agent.kubelet.local_volumes.backups.relay import Relay
from edgekube.api.edge.backups import gateway_path
from tests.support.tasks import running

NAME = "a" * 64


class Server:
    """A gateway that records its requests and responds with `status`, and a relay in front of it."""

    def __init__(self):
        self.status = 200
        self.requests = []

    async def handle(self, request):
        self.requests.append((request.path.removeprefix(gateway_path("pv")), await request.read()))
        assert "Impersonate-User" not in request.headers
        return web.Response(status=self.status)

    async def send(self, method, path):
        """Send a request as restic does, and return the status of the response."""
        reader, writer = await asyncio.open_connection(*self.address)
        with contextlib.closing(writer):
            ending = "Content-Length: 1\r\n\r\nx" if method == "POST" else "\r\n"
            writer.write(f"{method} /{path} HTTP/1.1\r\nHost: a\r\nImpersonate-User: a\r\n{ending}".encode())
            return int((await reader.read()).split()[1])


@pytest.fixture
async def server():
    server = Server()
    async with RawTestServer(server.handle) as gateway:
        server.relay = Relay(Gateway(server=f"http://127.0.0.1:{gateway.port}", volume="pv", tls=None))
        with socket.create_server(("127.0.0.1", 0)) as listener:
            listener.settimeout(0)
            server.address = listener.getsockname()
            async with running(server.relay.serve(listener)):
                yield server


async def test_sandbox_can_use_the_credentials_of_the_node_only_for_the_repository(server):
    for path in ("../other/config", "config/../../other", "open-for-restore", f"data/{NAME}?x"):
        assert await server.send("POST", path) == 403
    assert await server.send("POST", f"data/{NAME}") == 200
    assert server.requests == [(f"data/{NAME}", b"x")]


async def test_snapshot_reaches_the_server_only_with_the_commit(server):
    assert (await server.send("POST", f"snapshots/{NAME}"), server.requests) == (200, [])
    assert await server.relay.commit() == NAME
    assert server.requests == [(f"snapshots/{NAME}", b"x")]
    server.status = 400
    with pytest.raises(Refused):
        await server.relay.commit()


@pytest.mark.parametrize(("status", "has_failed"), [(503, True), (404, False)])
async def test_repeated_errors_end_the_backup(server, status, has_failed):
    server.status = status
    for _ in range(8):
        assert not server.relay.has_failed.is_set()
        assert await server.send("GET", "config") == status
    assert server.relay.has_failed.is_set() is has_failed


async def test_request_notices_a_server_that_has_lost_power():
    async with RawTestServer(Server().handle) as server:
        gateway = Gateway(server=f"http://127.0.0.1:{server.port}", volume="pv", tls=None)
        async with gateway.request("GET", "config") as (_, client):
            assert client.writer.get_extra_info("socket").getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)


async def test_renewal_of_a_lock_is_no_progress(server):
    await server.send("POST", f"locks/{NAME}")
    assert not server.relay.progress
    await server.send("POST", f"data/{NAME}")
    assert server.relay.progress


async def test_progress_reports_are_noticed_before_the_upload_has_been_sent():
    noticed = asyncio.Event()

    async def handle(request):
        request.transport.write(b"HTTP/1.1 102 Processing\r\n\r\n" * 40)
        await request.read()
        return web.Response()

    async def body():
        await noticed.wait()
        yield b"x"

    async with RawTestServer(handle) as server, asyncio.timeout(20):
        gateway = Gateway(server=f"http://127.0.0.1:{server.port}", volume="pv", tls=None)
        async with gateway.request("POST", "data", body=body(), on_progress=noticed.set) as (response, _):
            assert response.status == 200
