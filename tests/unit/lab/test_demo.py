"""Tests that the demo is deployed although a slow API server fails some requests."""

import asyncio
from collections import Counter

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from edgekube.client.kubeconfig import ClientConfig
from edgekube.install.local.up import Api, UpError
from edgekube.lab import demo


async def deploy(respond):
    """Deploy the demo on a server whose responses come from `respond`, and return the printed lines."""
    lines = []
    async with RawTestServer(respond) as server:
        api = Api(ClientConfig(server=f"http://127.0.0.1:{server.port}", token="secret"))
        await asyncio.to_thread(demo._deploy, api, lines.append, host_address="", node_address="192.0.2.1")
    return lines


def failure(code):
    return web.Response(status=code, text="not now")


@pytest.mark.parametrize("has_response", [True, False])
async def test_demo_is_deployed_although_each_request_fails_once(has_response):
    counts = Counter()

    async def respond(request):
        counts[request.method, request.path] += 1
        if counts[request.method, request.path] > 1:
            return web.json_response({"items": [], "status": {"readyReplicas": 2}})
        if not has_response:
            request.transport.abort()
        return failure(503)

    assert await deploy(respond) == ["Deployment demo: 2/2 Ready"]
    assert len(counts) == 4


async def test_outage_is_reported_when_the_time_is_over(monkeypatch):
    async def respond(_request):
        return failure(503)

    monkeypatch.setattr(demo, "READY_TIMEOUT_SECONDS", 0)
    with pytest.raises(UpError, match="503: not now"):
        await deploy(respond)


async def test_refused_request_is_not_repeated():
    paths = []

    async def respond(request):
        paths.append(request.path)
        return failure(403)

    with pytest.raises(UpError, match="403: not now"):
        await deploy(respond)
    assert paths == ["/api/v1/services"]
