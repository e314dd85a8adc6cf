"""Tests how one of several servers reports that it is cut off from the others."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest

from edgekube.lib.aio import Signal
from edgekube.lib.problems import Problems
from edgekube.lib.supervisor import Supervisor
from edgekube.server.app.ha import replica
from tests.support.tasks import running


class BrokerOnly(replica.Replica):
    """A server without etcd and a control plane, which runs only the loop of its MQTT broker."""

    def __init__(self, etcd, problems):
        self._store = etcd
        self._election = etcd
        self._options = Mock(store="")
        self._plane = Mock(problems=problems, run_broker=asyncio.Event().wait)
        self._is_isolated = False
        self._advice = ""

    async def run(self):
        await self._run_broker_while_connected()


@pytest.mark.looptime
@pytest.mark.parametrize("others_can_write", [True, False])
async def test_lasting_isolation_is_reported_and_advises_a_reset_only_without_a_majority(
    monkeypatch, others_can_write
):
    monkeypatch.setattr(replica, "can_any_write", AsyncMock(return_value=others_can_write))
    etcd = Mock(changed=Signal(), has_leader=False, has_lease=True)
    problems = Problems()
    with Supervisor(problems).supervising():
        async with running(BrokerOnly(etcd, problems).run()):
            await asyncio.sleep(15)
            assert not problems.current
            await asyncio.sleep(30)
            (problem,) = problems.current
            assert problem.reason == "ServerIsolated"
            assert ("--cluster-reset" in problem.remedy) != others_can_write

            etcd.has_leader = True
            etcd.changed.notify()
            await asyncio.sleep(1)
            assert not problems.current
