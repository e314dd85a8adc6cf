"""Tests that a tunnel which does not work becomes a problem of the node."""

import asyncio
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.agent.network.sites.tunnel import TunnelAccess, TunnelLoop
from edgekube.host.network.base import NetworkError
from edgekube.host.network.wireguard.base import PeerCounters
from edgekube.lib.problems import Problems
from edgekube.lib.supervisor import Supervisor
from edgekube.protocol.base import Disconnected
from tests.support.tasks import running


@pytest.mark.looptime
@pytest.mark.parametrize(
    ("error", "reasons"), [(NetworkError("wireguard-go exited"), ["TunnelFailing"]), (Disconnected(), [])]
)
async def test_failing_tunnel_is_reported_until_it_opens_unless_the_node_is_offline(error, reasons):
    sites = Mock(peers={}, remote_nodes={"shop"}, unreachable_nodes=lambda: {"shop"})
    access = TunnelAccess(
        open=Mock(side_effect=error, return_value=nullcontext(Mock())),
        request=AsyncMock(return_value=Mock(secret=b"", absent=["shop"])),
        hosts=tuple,
        warn=Mock(),
    )
    loop = TunnelLoop(sites, access)
    loop.state.demand("shop", b"", now=asyncio.get_running_loop().time())
    problems = Problems()
    with Supervisor(problems).supervising():
        async with running(loop.run()):
            await asyncio.sleep(30)
            for _ in range(1200):
                assert [each.reason for each in problems.current] == reasons
                await asyncio.sleep(1)
            access.open.side_effect = None
            loop.state.retry_now()
            await asyncio.sleep(40)
            assert not problems.current


@pytest.mark.looptime
@pytest.mark.parametrize("end", ["responds", "goes offline"])
async def test_open_tunnel_is_reported_while_an_online_peer_does_not_respond(end):
    sites = Mock(peers={"shop": Mock()}, remote_nodes={"shop"}, unreachable_nodes=lambda: {"shop"})
    tunnel = AsyncMock(send=Mock(), keep_alive=Mock(), counters=AsyncMock(return_value={}))
    grant = Mock(keys={"shop": b"key"}, absent=[])
    access = TunnelAccess(
        open=lambda: nullcontext(tunnel), request=AsyncMock(return_value=grant), hosts=tuple, warn=Mock()
    )
    loop = TunnelLoop(sites, access)
    loop.state.demand("shop", b"", now=asyncio.get_running_loop().time())
    problems = Problems()
    with Supervisor(problems).supervising():
        async with running(loop.run()):
            await asyncio.sleep(30)
            assert not problems.current, "a restart of the relay interrupts the tunnel for 15 seconds"
            await asyncio.sleep(40)
            [problem] = problems.current
            assert problem.reason == "TunnelFailing"
            assert "shop" in problem.message
            if end == "responds":
                tunnel.counters.return_value = {b"key": PeerCounters(received=100)}
            else:
                grant.absent = ["shop"]
            await asyncio.sleep(30)
            assert not problems.current
