"""Tests that the problems and repairs of servers are visible through the API."""

import asyncio
import json

import pytest

from edgekube.api.kinds.core_v1 import EVENTS
from edgekube.apiserver.server import ApiServer, Monitoring
from edgekube.lib.problems import Problem, Problems, Subject
from edgekube.server.app.health import ServerHealthMonitor
from tests.support.dashboards import api_config, background, options, served  # noqa: F401 - fixtures
from tests.support.tasks import running

DAMAGED = Problem(reason="KeyLost", message="A key\x1b is lost")


@pytest.fixture
def problems():
    return Problems()


@pytest.fixture
def peers():
    return []


@pytest.fixture
def monitor(api_store, problems, peers, tmp_path):
    return ServerHealthMonitor(
        api_store, problems, name="pi1", data_dir=tmp_path, peers=lambda: asyncio.sleep(0, peers)
    )


@pytest.fixture
async def api_server(schemas, api_config, monitor):  # noqa: F811
    monitoring = Monitoring(problems=monitor.servers.list_without_leader)
    server = ApiServer(monitor.store, schemas, api_config, monitoring=monitoring)
    async with running(server.run()):
        await server.ready.wait()
        yield server


async def test_status_shows_the_problems_of_all_servers_without_a_leader(served, problems, peers, capsys):  # noqa: F811
    assert await served.edgekube("status") == 4
    peers.append(DAMAGED.about(Subject(kind="Server", name="pi3")))
    problems.report(Problem(reason="StoreNotWritable", message="", values={"path": "/data"}))
    capsys.readouterr()
    assert await served.edgekube("status", "-o", "json") == 3
    first, second, third = json.loads(capsys.readouterr().out)["problems"]
    assert first["summary"] == "Server pi1 cannot write to its store."
    assert first["remedy"].startswith("Log in to pi1. ")
    assert (second["message"], third["reason"]) == ("A key  is lost", "ChecksPending")


async def test_repair_before_the_start_becomes_a_warning_event(monitor, problems, api_client):
    problems.repaired("KeyRestored", "The key was restored.")
    async with running(monitor.run(api_client)):
        for _ in range(1000):
            if events := (await api_client.list(EVENTS)).items:
                break
            await asyncio.sleep(0.01)
    assert [(each.type, each.message) for each in events] == [
        ("Warning", "Server pi1: The key was restored.")
    ]
