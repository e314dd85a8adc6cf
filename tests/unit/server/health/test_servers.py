"""Tests when the problems of the other servers are listed."""

import asyncio

import pytest

from edgekube.client.control.object_cache import ObjectCache
from edgekube.lib.problems import Problem, Problems, Subject
from edgekube.server.health.monitor import ProblemMonitor
from edgekube.server.health.servers import ServerChecks
from tests.support.tasks import running


@pytest.mark.looptime
async def test_only_the_signs_of_a_restart_get_a_grace_time():
    async def peers():
        reasons = ("RepeatedError", "ServerNotResponding")
        return [Problem(reason=each, message="", subject=Subject("Server", "", each)) for each in reasons]

    servers = ServerChecks("pi", Problems(), peers=peers)
    monitor = ProblemMonitor(servers.checks(), ObjectCache())
    async with running(servers.run()):
        for expected in (["RepeatedError"], ["RepeatedError", "ServerNotResponding"]):
            await asyncio.sleep(50)
            assert [each.reason for each in monitor.update().shown if each.label == "FAIL"] == expected
