"""Tests the agent's health checks, and how its problems become Node conditions."""

import asyncio
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from edgekube.agent.app import health
from edgekube.agent.kubelet.status.node_status import problem_verdicts
from edgekube.agent.network.dns.server import DnsServer
from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.host.network.base import ConntrackUsage
from edgekube.lib.health_checks import keep_reporting
from edgekube.lib.problems import Problem, Problems
from edgekube.lib.supervisor import Supervisor
from edgekube.server.hub.uplink.node_reports import node_status_patch
from edgekube.testing.network import MemoryServiceRules
from tests.support.ports import free_port
from tests.support.served_api import tasks_of
from tests.support.tasks import running


def test_problems_with_one_reason_share_a_condition_without_their_commands():
    problems = [Problem(reason="Lost", message=text) for text in ("A.", "B.")]
    assert problem_verdicts(problems) == {"agent.edgekube.io/Lost": (True, "Lost", "A. B.")}


def test_server_removes_the_condition_of_an_ended_problem_and_keeps_those_of_other_programs():
    ready, ended, foreign = (
        {"type": kind, "status": "True"} for kind in ("Ready", "agent.edgekube.io/Lost", "KernelDeadlock")
    )
    patch = node_status_patch({"conditions": [ready, ended, foreign]}, {"conditions": [ready]}, "")
    assert patch == {"conditions": [ready, foreign]}


async def test_dns_check_passes_only_while_the_dns_server_responds(monkeypatch):
    port = free_port()
    check = health.dns_check("127.0.0.1", "cluster.local", port=port)
    async with running(DnsServer(ClusterCache(), addresses=("127.0.0.1",), port=port).run()):
        await asyncio.sleep(0)
        assert await check.run() == ""
    monkeypatch.setattr(health, "WAIT_SECONDS", 0.01)
    assert await check.run() == "127.0.0.1 does not respond to queries"


async def test_disk_check_writes_and_leaves_no_file(tmp_path):
    assert await health.disk_check(tmp_path).run() == ""
    assert not list(tmp_path.iterdir())
    with pytest.raises(FileNotFoundError):
        await health.disk_check(tmp_path / "missing").run()


async def test_full_conntrack_table_is_reported_until_usage_drops():
    rules = MemoryServiceRules()
    problems = Problems()
    with Supervisor(problems).supervising():
        for entries, count in ((10, 0), (96, 1), (90, 1), (50, 0), (94, 0), (100, 1)):
            rules.tracked = ConntrackUsage(entries, 100)
            problems.update("test", await health.find_full_conntrack(rules))
            assert len(problems.current) == count


@pytest.mark.looptime
async def test_runtime_that_keeps_failing_for_one_pod_is_reported():
    worker = Mock(runtime_error="podman did not respond in time")
    problems = Problems()
    async with running(
        health.check_pod_workers(Mock(workers={"a": Mock(runtime_error=""), "b": worker}), problems)
    ):
        await asyncio.sleep(40)
        assert problems.has("RuntimeFailing")
        worker.runtime_error = ""
        await asyncio.sleep(15)
        assert not problems.current


@pytest.mark.looptime
async def test_polled_problem_outlasts_a_restart_until_its_check_has_had_time(tmp_path, monkeypatch):
    monkeypatch.setattr(asyncio, "to_thread", lambda function, value: asyncio.sleep(0, function(value)))

    async def reports_of_run(*found):
        problems = Problems()
        reports = []
        kubelet = SimpleNamespace(set_problems=lambda current: reports.append(len(current)))
        publisher = health.publish(problems, kubelet, data_dir=tmp_path)
        async with tasks_of(publisher), tasks_of(keep_reporting(lambda: found, problems)):
            await asyncio.sleep(150)
            return list(dict.fromkeys(reports))

    assert await reports_of_run(health.DNS_FAILING) == [0, 1]
    assert await reports_of_run(health.DNS_FAILING) == [1]
    assert await reports_of_run() == [1, 0]
    assert await reports_of_run() == [0]
