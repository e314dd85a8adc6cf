"""Tests when the agent reports and clears the problems of its machine."""

import pytest

from edgekube.agent.app.host_checks import keep_checking
from edgekube.host.board.checks import network
from edgekube.lib.problems import Problem, Problems


@pytest.mark.looptime
async def test_only_lasting_problems_are_reported_and_dns_queries_stop_after_a_response():
    problems = Problems()
    results = [["UpstreamDnsFailing", "ProgramMissing"], ["UpstreamDnsFailing"], []]
    seen = []

    async def check(checks):
        seen.append(([each.reason for each in problems.current], network.dns in checks))
        return [Problem(reason=reason, message="m") for reason in results.pop(0)]

    with pytest.raises(IndexError):
        await keep_checking(problems, check, is_routed=lambda: True)
    assert seen == [([], True), ([], True), (["UpstreamDnsFailing"], True), ([], False)]


@pytest.mark.looptime
async def test_name_servers_are_checked_once_a_late_router_has_started():
    routed = [False, False, True, True]
    asked = []

    async def check(checks):
        asked.append(network.dns in checks)
        return []

    with pytest.raises(IndexError):
        await keep_checking(Problems(), check, is_routed=lambda: routed.pop(0))
    assert asked == [True, True, True, False]
