"""Tests that a tunnel which cannot be opened becomes a problem of the node."""

import asyncio
from contextlib import nullcontext
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.agent.network.sites.tunnel import TunnelAccess, TunnelLoop
from edgekube.host.network.base import NetworkError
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
