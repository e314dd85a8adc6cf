"""Tests a node on which packets cannot trigger the opening of the tunnel."""

import asyncio
from unittest.mock import Mock

import pytest

from edgekube.agent.network.sites.coordinator import Sites
from edgekube.lib.problems import Problems
from edgekube.lib.supervisor import Supervisor
from tests.support.tasks import running


@pytest.mark.looptime
async def test_missing_tun_device_is_reported_and_retried_only_while_there_are_remote_nodes(monkeypatch):
    monkeypatch.setattr(f"{Sites.__module__}.NeighborProber", lambda *_: Mock(run=asyncio.Event().wait))
    table = Mock(remote_nodes=frozenset())
    effects = Mock()
    sites = Sites(table, Mock(unreachable={}), access=Mock(), effects=effects, cluster_cidrs=())
    sites.trap_problem = "no TUN device"
    problems = Problems()
    with Supervisor(problems).supervising():
        async with running(sites.run()):
            await asyncio.sleep(60)
            assert not problems.current

            table.remote_nodes = frozenset({"shop"})
            sites.publish()
            await asyncio.sleep(30)
            [problem] = problems.current
            assert problem.reason == "TunnelFailing"
            assert "no TUN device" in problem.message

            effects.resync_routes.side_effect = lambda: setattr(sites, "trap_problem", "")
            await asyncio.sleep(30)
            assert not problems.current
