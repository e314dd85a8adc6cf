"""Tests how the failures of a helper program that runs on demand are reported."""

from unittest.mock import AsyncMock

import pytest

from edgekube.lib.errors import EdgekubeError
from edgekube.lib.problems import Problems
from edgekube.lib.process.on_demand import HelperUnavailable, OnDemand
from edgekube.lib.supervisor import Supervisor
from tests.support.tasks import running


@pytest.mark.looptime
@pytest.mark.parametrize("reports_failures", [True, False])
async def test_users_receive_each_failure_even_if_it_is_not_reported(reports_failures):
    serve = AsyncMock(side_effect=[EdgekubeError("no route") for _ in range(3)])
    helper = OnDemand("rclone", serve, idle_seconds=1, reports_failures=reports_failures)
    problems = Problems()
    with Supervisor(problems).supervising():
        async with running(helper.run()):
            for _ in range(3):
                with pytest.raises(HelperUnavailable, match="no route"):
                    async with helper.use():
                        pass
            assert bool(problems.current) == reports_failures
