"""Tests that the problems and repairs of servers are visible through the API."""

import asyncio
import json

import pytest

from edgekube.api.kinds.core_v1 import EVENTS
from edgekube.apiserver.server import ApiServer, Monitoring
from edgekube.lib.problems import Problem, Problems
from edgekube.server.app.health import ServerHealthMonitor
from edgekube.server.dashboards.mqtt.plan import plan_fleet
from edgekube.server.dashboards.mqtt.topics import DashboardTopics
from tests.support.dashboards import api_config, background, options, served  # noqa: F401 - fixtures
from tests.support.tasks import running

DAMAGED = Problem(reason="KeyLost", message="A key\x1b is lost")


@pytest.fixture
def problems():
    return Problems()


@pytest.fixture
def peers():
    return {}


@pytest.fixture
def monitor(api_store, problems, peers, tmp_path):
    return ServerHealthMonitor(
        api_store, problems, name="pi1", data_dir=tmp_path, peers=lambda: asyncio.sleep(0, peers)
    )


@pytest.fixture
async def api_server(schemas, api_config, monitor):  # noqa: F811
    monitoring = Monitoring(server_problems=monitor.server_problems)
    server = ApiServer(monitor.store, schemas, api_config, monitoring=monitoring)
    async with running(server.run()):
        await server.ready.wait()
        yield server


async def test_status_shows_the_problems_of_all_servers(served, problems, peers, capsys):  # noqa: F811
    assert await served.edgekube("status") == 0
    peers.update(pi2=None, pi3=[DAMAGED])
    problems.report(Problem(reason="Other", message=""))
    capsys.readouterr()
    assert await served.edgekube("status", "-o", "json") == 3
    first, second, third = json.loads(capsys.readouterr().out)["problems"][:3]
    assert first["problem"] == "Server pi1 reports Other."
    assert (second["cause"], second["command"]) == ("A key  is lost", "edgekube restore")
    assert (third["problem"], third["fatal"]) == ("Server pi2 does not respond.", False)


async def test_fleet_summary_in_mqtt_names_a_server_with_a_problem(monitor, problems):
    async def state():
        topics = DashboardTopics("farm", "", frozenset())
        found = await monitor.server_problems()
        messages = plan_fleet((), {}, workload_problems=(), server_problems=found, topics=topics)
        return json.loads(messages["edgekube/farm/fleet/all/state"])

    assert not (await state())["problem"]
    problems.report(DAMAGED)
    assert (await state())["problem"]
    assert (await state())["summary"] == "server pi1 reports KeyLost"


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
