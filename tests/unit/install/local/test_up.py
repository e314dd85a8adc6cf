"""Tests the blocking API client that `edgekube up` uses."""

import asyncio

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from edgekube.client.kubeconfig import ClientConfig
from edgekube.config.options import UpOptions
from edgekube.install.local.up import Api, NotFoundError, UpError, machine_of


async def test_blocking_api_client_sends_requests_and_translates_errors():
    async def echo(request):
        if request.path == "/missing":
            return web.json_response({"kind": "Status", "reason": "NotFound", "message": "gone"}, status=404)
        return web.json_response(
            [
                dict(request.query),
                request.content_type,
                request.headers["Authorization"],
                await request.json(),
            ]
        )

    async with RawTestServer(echo) as server:
        api = Api(ClientConfig(server=f"http://127.0.0.1:{server.port}", token="secret"))
        echoed = await asyncio.to_thread(api.json, "PATCH", "/a?b=c%3Dd", {"e": 1}, content_type="text/yaml")
        assert echoed == [{"b": "c=d"}, "text/yaml", "Bearer secret", {"e": 1}]
        with pytest.raises(NotFoundError, match="GET /missing: 404 gone"):
            await asyncio.to_thread(api.call, "GET", "/missing")
    with pytest.raises(UpError, match="was refused"):
        api.call("GET", "/readyz")


@pytest.mark.parametrize("sandbox", [True, False])
def test_server_address_is_fixed_only_in_a_sandbox(tmp_path, sandbox):
    machine = machine_of(UpOptions(data_dir=tmp_path, sandbox=sandbox), 3)
    assert ("--advertise" in dict(machine.children)["server"]) == sandbox
