"""Tests that a tunnel which does not work becomes a problem of the node."""

import asyncio
from contextlib import asynccontextmanager, nullcontext
from copy import copy
from types import SimpleNamespace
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
        request=AsyncMock(return_value=Mock(secret=b"", absent=["shop"], responsive=[])),
        hosts=tuple,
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
async def test_failing_tunnel_is_no_longer_reported_when_its_node_has_become_a_neighbor():
    # After a change of the subnet, a node on the same LAN is remote until it has reported its new address.
    sites = Mock(peers={}, remote_nodes={"pi2", "shop"}, unreachable_nodes=lambda: {"pi2"})
    access = TunnelAccess(open=Mock(side_effect=NetworkError("no module")), request=AsyncMock(), hosts=tuple)
    loop = TunnelLoop(sites, access)
    loop.state.demand("pi2", b"", now=asyncio.get_running_loop().time())
    problems = Problems()
    with Supervisor(problems).supervising():
        async with running(loop.run()):
            await asyncio.sleep(40)
            assert problems.has("TunnelFailing")
            sites.remote_nodes = {"shop"}
            await asyncio.sleep(5)
            assert not problems.current


@asynccontextmanager
async def tunnel_without_responses():
    """Send one packet to a pod that belongs to no Service. Yield the problems, the counters and the grant."""
    sites = Mock(peers={"shop": Mock()}, remote_nodes={"shop"}, unreachable_nodes=tuple)
    counters = {}
    tunnel = AsyncMock(send=Mock(), keep_alive=Mock(), counters=AsyncMock(return_value=counters))
    grant = SimpleNamespace(port=1, keys={"shop": b"key"}, absent=[], responsive=["shop"])

    async def request(message):
        grant.secret = b"secret" if message.wanted else b""
        return copy(grant)

    access = TunnelAccess(open=lambda: nullcontext(tunnel), request=request, hosts=tuple)
    loop = TunnelLoop(sites, access)
    loop.state.demand("shop", b"", now=asyncio.get_running_loop().time())
    problems = Problems()
    with Supervisor(problems).supervising():
        async with running(loop.run()):
            yield problems, counters, grant


@pytest.mark.looptime
@pytest.mark.parametrize("end", ["responds", "goes offline"])
@pytest.mark.parametrize(("minutes", "recovery_seconds"), [(0, 30), (10, 330)])
async def test_open_tunnel_is_reported_while_an_online_peer_does_not_respond(end, minutes, recovery_seconds):
    async with tunnel_without_responses() as (problems, counters, grant):
        await asyncio.sleep(30)
        assert not problems.current, "a restart of the relay interrupts the tunnel for 15 seconds"
        await asyncio.sleep(40 + 60 * minutes)
        [problem] = problems.current
        assert problem.reason == "TunnelFailing"
        assert "shop" in problem.message
        if end == "responds":
            counters[b"key"] = PeerCounters(received=100)
        else:
            grant.absent = ["shop"]
        await asyncio.sleep(recovery_seconds)
        assert not problems.current


@pytest.mark.looptime
async def test_peer_that_has_lost_power_is_not_reported_while_the_server_still_lists_it_as_connected():
    async with tunnel_without_responses() as (problems, _, grant):
        await asyncio.sleep(20)
        grant.responsive = []
        await asyncio.sleep(120)
        assert not problems.current
