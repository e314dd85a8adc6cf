"""Tests that a loop which ends is restarted and reported."""

import asyncio
import contextlib
from functools import partial

import pytest

from edgekube.lib.errors import FatalError
from edgekube.lib.problems import Problems
from edgekube.lib.supervisor import Component, LoopGroup, Restart, supervise
from tests.support.loops import BreakableSupervisor
from tests.support.tasks import running

pytestmark = pytest.mark.looptime


async def forever() -> None:
    await asyncio.Event().wait()


async def raises() -> None:
    raise OSError("broken")


async def returns() -> None:
    pass


async def is_canceled() -> None:
    asyncio.current_task().cancel()
    await forever()


async def awaits_canceled_future() -> None:
    future = asyncio.get_running_loop().create_future()
    future.cancel()
    await future


def scripted(*runs):
    """Return a loop that behaves like each of `runs` in turn, and then works."""
    remaining = iter(runs)

    async def run() -> None:
        await next(remaining, forever)()

    return run


@contextlib.asynccontextmanager
async def supervised(*components):
    problems = Problems()
    supervisor = BreakableSupervisor(problems)
    with supervisor.supervising():
        async with running(supervise(*components)):
            yield supervisor, problems
    assert (supervisor.loops, problems.current) == ((), ())


@pytest.mark.parametrize("end", [raises, returns, is_canceled, awaits_canceled_future])
async def test_ended_loop_restarts_alone_and_is_reported_until_it_is_stable(end):
    children = partial(supervise, Component("copy", scripted(end)), Component("other", forever))
    async with supervised(Component("volumes", children)) as (supervisor, problems):
        await asyncio.sleep(55)
        starts = {each.path: each.starts for each in supervisor.loops}
        assert starts == {"volumes": 1, "volumes/copy": 2, "volumes/other": 1}
        assert not supervisor.find("volumes/copy").task.cancelling()
        [problem] = problems.current
        assert problem.reason == "LoopFailed"
        assert "volumes/copy" in problem.message
        await asyncio.sleep(10)
        assert not problems.current


async def test_failing_loops_back_off_and_are_one_problem():
    async with supervised(Component("a", raises), Component("b", raises)) as (supervisor, problems):
        await asyncio.sleep(1 + 2 + 4 + 8 + 10 * 15 + 0.5)
        assert supervisor.find("a").starts == 15
        [problem] = problems.current
        assert problem.message.startswith("Several")
        assert problem.message.endswith("OSError: broken")


async def test_problem_does_not_quote_the_data_that_caused_a_bug(caplog):
    async def parse() -> None:
        int("hunter2")

    async with supervised(Component("env", parse)) as (_, problems):
        await asyncio.sleep(1)
        assert problems.current[0].message.endswith("restarted: ValueError")
        assert "hunter2" in caplog.text


async def test_loop_that_fails_every_five_minutes_stays_reported():
    async with supervised(Component("copy", partial(asyncio.sleep, 300))) as (_, problems):
        await asyncio.sleep(610)
        for _ in range(30):
            await asyncio.sleep(30)
            assert problems.current


async def test_job_is_repeated_until_it_returns():
    began = asyncio.get_running_loop().time()
    async with asyncio.timeout(10):
        await supervise(Component("job", scripted(raises, is_canceled, returns), restart=Restart.ON_FAILURE))
    assert asyncio.get_running_loop().time() - began == pytest.approx(1 + 2)


@pytest.mark.parametrize("crash", [False, True])
async def test_loop_that_cannot_restart_alone_restarts_its_parent(crash):
    children = partial(supervise, Component("reader", forever, restart=Restart.WITH_PARENT))
    async with supervised(Component("connection", children)) as (supervisor, _):
        await supervisor.break_loop("connection/reader", crash=crash)
        assert supervisor.find("connection").starts == 2


async def test_fatal_error_passes_through_all_parents():
    async def refuse() -> None:
        raise FatalError("damaged")

    with pytest.RaisesGroup(FatalError, flatten_subgroups=True):
        async with asyncio.timeout(10):
            await supervise(Component("api", partial(supervise, Component("store", refuse))))


@pytest.mark.parametrize("cleanup", [raises, returns])
async def test_stopped_loop_does_not_restart_even_if_it_swallows_the_cancellation(cleanup):
    async def swallow() -> None:
        with contextlib.suppress(asyncio.CancelledError):
            await forever()
        await cleanup()

    async with LoopGroup() as group:
        task = group.start(Component("pod", scripted(swallow)))
        await asyncio.sleep(1)
        group.cancel(task)
        await asyncio.sleep(10)
        assert task.done()


async def test_component_waits_for_its_precondition():
    ready = asyncio.Event()
    async with supervised(Component("proxy", forever, after=ready.wait)) as (supervisor, _):
        await asyncio.sleep(10)
        assert supervisor.paths() == []
        ready.set()
        await asyncio.sleep(1)
        assert supervisor.paths() == ["proxy"]
