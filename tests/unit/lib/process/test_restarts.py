"""Tests when a helper program is restarted, and for how long its failure is reported."""

import asyncio
from contextlib import asynccontextmanager

import pytest

from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.errors import FatalError
from edgekube.lib.problems import Problems
from edgekube.lib.process.children import ProgramFailed, ProgramHung
from edgekube.lib.process.restarts import ProgramSupervisor
from edgekube.lib.repeated_errors import RepeatedErrors
from edgekube.lib.supervisor import Supervisor
from tests.support.tasks import running

pytestmark = pytest.mark.looptime


@asynccontextmanager
async def supervised(outcomes, *, is_needed=True):
    """Run a program that ends once for each outcome. Yield the problems and the times of its starts."""
    problems = Problems()
    supervisor = ProgramSupervisor("demo")
    starts = []

    async def run_once():
        starts.append(asyncio.get_running_loop().time())
        if is_needed:
            supervisor.mark_ready()
        if not outcomes:
            await asyncio.Event().wait()
        if cause := outcomes.pop(0):
            raise ProgramFailed(cause)

    with Supervisor(problems).supervising():
        task = asyncio.create_task(supervisor.run(run_once))
    try:
        await asyncio.sleep(20)
        yield problems, starts
    finally:
        await cancel_and_wait(task)


async def test_delay_doubles_up_to_a_limit_and_an_intended_exit_resets_it():
    async with supervised(["broken"] * 7 + [None, "broken", "broken"]) as (problems, starts):
        expected = [0, 0.1, 0.3, 0.7, 1.5, 3.1, 6.1, 9.1, 9.2, 9.3, 9.5]
        assert [each - starts[0] for each in starts] == pytest.approx(expected)
        assert not problems.current


@pytest.mark.parametrize(("is_needed", "seconds"), [(True, 30), (False, 360)])
async def test_third_failure_is_reported_until_the_program_is_stable_or_unused(is_needed, seconds):
    async with supervised(["broken"] * 3, is_needed=is_needed) as (problems, _):
        await asyncio.sleep(seconds - 21)
        assert [each.reason for each in problems.current] == ["ProgramFailing"]
        await asyncio.sleep(2)
        assert not problems.current


async def test_problem_follows_the_cause_but_not_its_numbers_and_ends_with_the_supervisor():
    async with supervised(["broken"] * 3 + [f"{pid}: full" for pid in range(999)]) as (problems, _):
        await asyncio.sleep(400)
        assert problems.current[0].message == "The helper program demo keeps failing: 0: full"
    assert not problems.current


async def test_fatal_error_is_not_retried():
    async def run_once():
        raise FatalError

    with pytest.raises(FatalError):
        async with asyncio.timeout(1):
            await ProgramSupervisor("demo").run(run_once)


@pytest.mark.parametrize(("error", "silent_failures"), [(ProgramFailed(), 3), (ProgramHung(), 1)])
async def test_program_that_always_fails_after_a_while_stays_reported(error, silent_failures):
    problems = Problems()
    supervisor = ProgramSupervisor("demo", problems=problems)
    for failures in range(6):
        supervisor.mark_ready()
        await asyncio.sleep(40)
        assert bool(problems.current) == (failures > silent_failures)
        await asyncio.sleep(supervisor.mark_failed(error))
    supervisor.mark_ready()
    await asyncio.sleep(81)
    assert not problems.current


async def test_single_failures_of_different_programs_are_no_repeated_error():
    problems = Problems()
    async with running(RepeatedErrors(problems, clock=asyncio.get_running_loop().time).run()):
        for name in "abcdef":
            ProgramSupervisor(name, problems=problems).mark_failed(ProgramFailed("broken"))
            await asyncio.sleep(50)
        assert not problems.current
