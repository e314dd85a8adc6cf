"""Tests when the periodic health checks of a process report a problem."""

import asyncio

import pytest

from edgekube.lib.health_checks import check_now, check_periodically, keep_reporting
from edgekube.lib.problems import HealthCheck, Problem, Problems
from tests.support.tasks import running

pytestmark = pytest.mark.looptime
PROBLEM = Problem(reason="Broken", message="It is broken.")


async def test_periodic_check_tolerates_a_short_failure_and_reports_a_long_one_until_it_ends():
    cause = "no response"
    problems = Problems()
    problems.mark_started(
        "pi", HealthCheck(run=lambda: asyncio.sleep(0, cause), problem=PROBLEM, is_periodic=True)
    )
    async with running(check_periodically(problems)):
        await asyncio.sleep(65)
        assert problems.current == ()
        await asyncio.sleep(30)
        assert [each.message for each in problems.current] == ["It is broken: no response"]
        cause = ""
        await asyncio.sleep(30)
        assert problems.current == ()


async def test_hanging_check_fails_on_request_and_does_not_run_in_the_background():
    problems = Problems()
    problems.mark_started("pi", HealthCheck(run=asyncio.Event().wait, problem=PROBLEM))
    async with running(check_periodically(problems)):
        await asyncio.sleep(600)
    assert problems.current == ()
    assert [each.message for each in await check_now(problems)] == ["It is broken: the check timed out"]


async def test_check_that_needs_the_server_runs_only_on_request():
    problems = Problems()
    offline = HealthCheck(run=lambda: asyncio.sleep(0, "no route"), problem=PROBLEM, needs_server=True)
    problems.mark_started("pi", offline)
    assert await check_now(problems) == ()
    assert [each.message for each in await check_now(problems, online=True)] == ["It is broken: no route"]


async def test_findings_end_with_their_job_and_leave_other_problems_alone():
    problems = Problems()
    problems.update("other", [PROBLEM])
    async with running(keep_reporting(lambda: [PROBLEM.because("job")] * 100, problems)):
        await asyncio.sleep(50)
        assert len(problems.current) == 9
    assert problems.current == (PROBLEM,)


async def test_gate_only_check_runs_only_for_the_gate_and_may_be_slow():
    problems = Problems()
    problems.mark_started(
        "pi", HealthCheck(run=lambda: asyncio.sleep(40, "no crun"), problem=PROBLEM, is_gate_only=True)
    )
    assert await check_now(problems, online=True) == ()
    assert [each.message for each in await check_now(problems, is_gate=True)] == ["It is broken: no crun"]
