"""Runs the checks with which a server or an agent verifies that its functions work."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from functools import partial
from typing import NoReturn

from edgekube.lib.aio import DaemonThreads
from edgekube.lib.problems import HealthCheck, Problem, ProblemError, Problems, Subject
from edgekube.lib.supervisor import current_problems
from edgekube.lib.tasks import current_task, gather, time_limit

TIMEOUT_SECONDS = 20.0
"""The time after which a check that has not returned counts as failed."""
GATE_TIMEOUT_SECONDS = 60.0
"""The same for a check that only the gate runs."""
PERIOD_SECONDS = 30.0
GRACE_SECONDS = 45.0
"""The default time for which a fault must last. Shorter ones are normal while a component restarts."""
PERIODIC = "health-checks"


async def keep_reporting(
    find: Callable[[], Iterable[Problem] | Awaitable[Iterable[Problem]]],
    problems: Problems | None = None,
    *,
    grace_seconds: float = GRACE_SECONDS,
    interval_seconds: float = 15.0,
    source: str = "",
) -> NoReturn:
    """Report each finding of `find` that lasts, until it is no longer found or this task is canceled.

    Args:
        find: Returns all current faults. A message must not contain values that keep changing, because each
            change is a write to the store.
        problems: Receives the problems. The default belongs to the supervisor of the calling task.
        source: The name for `Problems.update`, if other code updates the same problems.
    """
    problems = problems or current_problems()
    source = source or str(id(current_task()))
    since: dict[tuple[str, Subject], float] = {}
    try:
        while True:
            result = find()
            if isinstance(result, Awaitable):
                result = await result
            found = [((each.reason, each.subject), each) for each in result]
            now = asyncio.get_running_loop().time()
            since = {key: since.get(key, now) for key, _ in found}
            problems.delayed.update(reason for reason, _ in since if grace_seconds)
            problems.update(source, (each for key, each in found if now - since[key] >= grace_seconds))
            await asyncio.sleep(interval_seconds)
    finally:
        problems.update(source, ())


async def keep_reporting_from_thread(find: Callable[[], Iterable[Problem]], problems: Problems) -> NoReturn:
    """Like `keep_reporting`, but without a grace period, and for a function that may hang on a disk."""
    run = partial(DaemonThreads(limit=1).run, "check", lambda: list(find()), timeout_seconds=None)
    await keep_reporting(run, problems, grace_seconds=0)


async def check_now(
    problems: Problems, *, online: bool = False, is_gate: bool = False
) -> tuple[Problem, ...]:
    """Run the checks of a process once. Return its lasting problems, followed by the new findings.

    Args:
        online: Whether to include the checks that fail on an offline node.
        is_gate: Whether to include the checks that run only for a change on trial.
    """
    checks = [each for each in problems.checks if online or not each.needs_server]
    checks = [each for each in checks if is_gate or not each.is_gate_only]
    results = await gather(*map(_run, checks))
    periodic = [found for check, found in zip(checks, results, strict=True) if found and check.is_periodic]
    problems.update(PERIODIC, [found for found in periodic if problems.has(found.reason)])
    return (*problems.current, *(found for found in results if found and not problems.has(found.reason)))


async def check_periodically(problems: Problems) -> None:
    """Run the periodic checks of a process until canceled, and report those that keep failing."""

    async def find() -> Iterable[Problem]:
        return filter(None, await gather(*(_run(each) for each in problems.checks if each.is_periodic)))

    await asyncio.sleep(PERIOD_SECONDS)
    await keep_reporting(find, problems, interval_seconds=PERIOD_SECONDS, source=PERIODIC)


async def _run(check: HealthCheck) -> Problem | None:
    try:
        async with time_limit(GATE_TIMEOUT_SECONDS if check.is_gate_only else TIMEOUT_SECONDS):
            cause = await check.run()
    except ProblemError as error:
        return error.problem
    except Exception as error:  # noqa: BLE001 - any error means that the function does not work
        cause = str(error) or ("the check timed out" if isinstance(error, TimeoutError) else repr(error))
    return check.problem.because(cause) if cause else None
