"""Tests that all views show the same list of problems, and that silencing changes all of them."""

import json

import pytest

from edgekube.api.kinds.edgekube_v1 import PROBLEMS
from edgekube.cli.parsing import UsageError
from edgekube.lib.problems import Problem
from edgekube.server.dashboards.mqtt.plan import plan_fleet
from edgekube.server.dashboards.mqtt.topics import DashboardTopics
from edgekube.server.health.metrics import collect_problem_metrics
from tests.support.dashboards import (
    grant_view,
    until,
)


async def test_all_views_show_one_list_before_and_after_a_silence(fleet, served, capsys):
    async def assert_shown(*expected):
        await until(lambda: [each.reason for each in fleet.monitor.update().shown] == list(expected))
        capsys.readouterr()
        assert await served.edgekube("status", "-o", "json") == (3 if expected else 0)
        status = json.loads(capsys.readouterr().out)
        messages = plan_fleet((), {}, problems=fleet.monitor.current, topics=DashboardTopics("farm"))
        mqtt = json.loads(messages["edgekube/farm/fleet/all/state"])
        (metric,) = collect_problem_metrics(fleet.monitor.current)
        # The web page shows this resource.
        web = [each for each in (await fleet.client.list(PROBLEMS)).items if not each.is_silenced]
        assert tuple(each[0][0] for each in metric.samples) == tuple(each.reason for each in web) == expected
        for view in (status, mqtt):
            assert [each["summary"] for each in view["problems"]] == [each.summary for each in web]

    for name in "abc":
        await fleet.add(name, ready="Unknown")
    fleet.server_problems.report(Problem(reason="EtcdDiverged", message=""))
    await assert_shown("EtcdDiverged", "Offline")

    await grant_view(fleet.client, "joe", namespace="default")
    for command in (
        "alert silence Offline --token=joe-token",
        "alert silence Offline node/d",
        "alert silence Ofline node/a",
        "status -n nope",
        "dashboard --phone -n nope",
    ):
        with pytest.raises(UsageError, match="not found"):
            await served.edgekube(*command.split())

    assert await served.edgekube("alert", "silence", "Offline", "--for=1h") == 0
    assert await served.edgekube("alert", "silence", "EtcdDiverged", "Server", "pi0") == 0
    await assert_shown()
    await served.edgekube("status")
    assert "4 problems are silenced" in capsys.readouterr().out

    assert await served.edgekube("alert", "unsilence", "Offline", "node/b") == 0
    await assert_shown("Offline")
    await served.edgekube("node", "list", "-o", "json")
    assert [each["problems"] for each in json.loads(capsys.readouterr().out)["items"]] == [
        [],
        ["Offline"],
        [],
    ]

    await fleet.deploy("web", replicas=0)
    await served.edgekube("alert", "silence", "CrashLoop", "deploy/web")
    capsys.readouterr()
    await served.edgekube("alert", "list")
    assert "default/deployment.web.crashloop" in capsys.readouterr().out
    assert await served.edgekube("alert", "unsilence", "CrashLoop", "deploy/web") == 0
