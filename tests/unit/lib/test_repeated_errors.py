"""Tests which log messages become a RepeatedError problem, and when that problem ends."""

import asyncio
import logging
from contextlib import asynccontextmanager

import pytest

from edgekube.api.errors import Forbidden, ServiceUnavailable
from edgekube.client.control.reconcile import Controller
from edgekube.lib.problems import EXPECTED, Problem, Problems, retry_in
from edgekube.lib.repeated_errors import RepeatedErrors
from tests.support.tasks import running

pytestmark = pytest.mark.looptime
log = logging.getLogger("edgekube.example")


@asynccontextmanager
async def observed(*work):
    problems = Problems()
    async with running(RepeatedErrors(problems, clock=asyncio.get_running_loop().time).run(), *work):
        await asyncio.sleep(0)
        yield problems


async def fail_repeatedly(times, interval, **extra):
    for number in range(times):
        log.warning("attempt %d failed", number, extra=extra)
        await asyncio.sleep(interval)


async def test_recurring_error_is_reported_with_a_constant_text_until_it_stops():
    async with observed() as problems:
        await fail_repeatedly(14, 5)
        assert problems.current == ()
        await fail_repeatedly(6, 5)
        (problem,) = problems.current
        assert problem.message == "This error keeps repeating: example: attempt 2 failed"
        await fail_repeatedly(60, 5)
        assert problems.current == (problem,)
        await asyncio.sleep(40)
        assert problems.current == ()


@pytest.mark.parametrize(("extra", "count"), [({}, 1), (EXPECTED, 0)])
async def test_expected_error_is_not_reported(extra, count):
    async with observed() as problems:
        await fail_repeatedly(30, 10, **extra)
        assert len(problems.current) == count


async def test_two_bursts_are_not_a_problem():
    async with observed() as problems:
        for _ in range(2):
            await fail_repeatedly(50, 0.1)
            await asyncio.sleep(150)
            assert problems.current == ()


@pytest.mark.parametrize(("extra", "count"), [({}, 0), (retry_in(3600), 1)])
async def test_hourly_error_is_reported_only_if_it_announces_its_retry(extra, count):
    async with observed() as problems:
        await fail_repeatedly(2, 3600, **extra)
        assert len(problems.current) == count


async def test_loop_that_keeps_failing_is_reported_with_its_exception():
    async def loop():
        error = ExceptionGroup("tasks failed", [KeyError("name")])
        while True:
            logging.getLogger("edgekube.stats").error("stats failed, restarting in 5 s", exc_info=error)
            await asyncio.sleep(5)

    async with observed(loop()) as problems:
        await asyncio.sleep(150)
        assert problems.current[0].message.endswith("stats failed, restarting in 5 s: KeyError")


@pytest.mark.parametrize(("error", "count"), [(ServiceUnavailable("down"), 1), (Forbidden("quota"), 0)])
async def test_controller_error_stays_reported_during_long_backoffs_unless_a_user_caused_it(error, count):
    class Failing:
        async def reconcile(self, _key):
            raise error

    controller = Controller("example", Failing())
    controller.queue.add("key")
    async with observed(controller.run()) as problems:
        await asyncio.sleep(200)
        for _ in range(60):
            assert len(problems.current) == count
            await asyncio.sleep(20)


async def test_errors_during_a_problem_that_explains_them_do_not_count():
    async with observed() as problems:
        problems.report(Problem(reason="EtcdFailing", message=""))
        await fail_repeatedly(40, 5)
        problems.clear("EtcdFailing")
        await fail_repeatedly(4, 5)
        assert problems.current == ()
        await fail_repeatedly(20, 5)
        assert problems.has("RepeatedError")
