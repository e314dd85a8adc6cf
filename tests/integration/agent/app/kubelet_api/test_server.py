"""Tests the real process behind the kubelet port, with a fake runtime and a stand-in for the API server."""

import asyncio
import ssl
import subprocess
import sys
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime

import aiohttp
import psutil
import pytest
from aiohttp import web

from edgekube.agent.app.kubelet_api.activation import SERVER_MODULE, AllowedSources, KubeletPort
from edgekube.config import membership
from edgekube.config.paths import AgentPaths
from edgekube.lib import pki
from edgekube.lib.problems import Problems
from tests.support.kubelet.kubelet_harness import KubeletHarness, make_pod
from tests.support.ports import free_port
from tests.support.tasks import running


@asynccontextmanager
async def joined_to_api_server(paths):
    """Write a node's credentials, and serve the requests of its kubelet port on 127.0.0.1:443."""
    now = datetime.now(UTC)
    authority = pki.new_authority("ca", now)
    pki.issue(authority, pki.Subject(name="pi", hosts=("127.0.0.1",)), now).save(
        paths.api_certificate, paths.key
    )
    paths.api_authority.write_bytes(authority.certificate)
    facts = membership.ClusterFacts(
        cluster="c", brokers=(), cluster_dns="127.0.0.10", cluster_domain="", cluster_cidr="", service_cidr=""
    )
    membership.save(paths.membership, membership.Membership("pi", facts))

    async def respond(request):
        if request.method == "GET":
            return web.json_response({"data": {"client-ca-file": authority.certificate.decode()}})
        is_valid = (await request.json())["spec"].get("token") == "valid"
        return web.json_response(
            {
                "status": {
                    "authenticated": is_valid,
                    "user": {"username": "ann"},
                    "allowed": "access" in request.path,
                }
            }
        )

    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(paths.api_certificate, paths.key)
    runner = web.ServerRunner(web.Server(respond))
    await runner.setup()
    try:
        await web.TCPSite(runner, "127.0.0.1", 443, ssl_context=context).start()
        yield
    finally:
        await runner.cleanup()


@pytest.mark.root
async def test_unprivileged_process_serves_pages_and_streams_to_an_authorized_client(tmp_path):
    harness = KubeletHarness(tmp_path, settings={"stats_period": 0.2})
    harness.put(make_pod())
    harness.start()
    config = replace(harness.config(), port=free_port())
    port = KubeletPort(
        config, harness.kubelet.stream_handler, sources=AllowedSources((), ()), problems=Problems()
    )

    async def get(path, token="valid"):
        url = f"https://127.0.0.1:{config.port}/{path}"
        async with session.get(url, ssl=False, headers={"Authorization": f"Bearer {token}"}) as response:
            return await response.text()

    async with (
        joined_to_api_server(AgentPaths(tmp_path)),
        running(port.run()),
        aiohttp.ClientSession() as session,
        asyncio.timeout(120),
    ):
        await harness.until(lambda: harness.reporter.summaries and harness.containers())
        assert await get("metrics", token="guessed") == "Unauthorized"
        assert "kubelet_running_pods" in await get("metrics")
        assert "kubeletconfig" in await get("configz")
        assert "PodList" in await get("runningpods/")
        (process,) = (each for each in psutil.Process().children() if SERVER_MODULE in each.cmdline())
        assert process.uids().effective == 65526
    await harness.stop()


def test_process_imports_neither_aiohttp_nor_the_types_of_the_api():
    large = ("aiohttp", "cryptography", "edgekube.api.types", "yaml")
    script = f"import sys, {SERVER_MODULE}; print([name for name in {large} if name in sys.modules])"
    assert subprocess.check_output([sys.executable, "-c", script], text=True) == "[]\n"
