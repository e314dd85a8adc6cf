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
        await keep_checking(problems, check)
    assert seen == [([], True), ([], True), (["UpstreamDnsFailing"], True), ([], False)]
