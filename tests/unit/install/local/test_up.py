"""Tests how `edgekube up` starts a cluster and waits for it."""

import asyncio
from unittest.mock import Mock

import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer

from edgekube.client.kubeconfig import ClientConfig
from edgekube.config import membership
from edgekube.config.options import UpOptions
from edgekube.config.paths import ServerPaths
from edgekube.install.local import up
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


@pytest.mark.parametrize(("is_deleted", "expected"), [(False, {"raspberrypi"}), (True, {"kitchen"})])
def test_renamed_machine_joins_again_only_if_its_node_was_deleted(
    tmp_path, monkeypatch, is_deleted, expected
):
    options = UpOptions(data_dir=tmp_path, sandbox=False, node_name="kitchen")
    record = up.agent_paths(options).membership
    for file in (record, ServerPaths(tmp_path / "server").kubeconfig):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
    facts = membership.ClusterFacts(
        cluster="home", brokers=(), cluster_dns="", cluster_domain="", cluster_cidr="", service_cidr=""
    )
    nodes = set()

    def join(name):
        nodes.add(name)
        membership.save(record, membership.Membership(name, facts))

    join("raspberrypi")
    if is_deleted:
        nodes.clear()
    api = Mock(node_ready=lambda name: name in nodes, node_missing=lambda name: name not in nodes)
    monkeypatch.setattr(up, "Api", lambda _config: api)
    monkeypatch.setattr(up, "kubeconfig", Mock())
    monkeypatch.setattr(up.sandbox, "find", lambda *_: None)
    monkeypatch.setattr(up.health, "installed_services", lambda _settings: [Mock()])
    monkeypatch.setattr(up.health, "start_failure", Mock(return_value=None))
    monkeypatch.setattr(up, "RestartUnit", lambda _unit: Mock(apply=lambda: join("kitchen")))
    up.wait_ready(options, Mock(), supervised=False)
    assert nodes == expected
