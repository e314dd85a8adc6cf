"""Runs the checks with which a server or an agent verifies that its functions work."""

import asyncio

from edgekube.lib.problems import HealthCheck, Problem, Problems
from edgekube.lib.tasks import gather, time_limit

TIMEOUT_SECONDS = 20.0
"""The time after which a check that has not returned counts as failed."""
PERIOD_SECONDS = 30.0
FAILURE_THRESHOLD = 3
"""The number of consecutive failures after which a periodic check reports a problem.

Fewer failures are normal while a component restarts.
"""


async def check_now(problems: Problems, *, online: bool = False) -> tuple[Problem, ...]:
    """Run the checks of a process once. Return its lasting problems, followed by the new findings.

    Args:
        online: Whether to include the checks that fail on an offline node.
    """
    checks = [each for each in problems.checks if online or not each.needs_server]
    results = await gather(*map(_run, checks))
    for check, found in zip(checks, results, strict=True):
        if found is None and check.is_periodic:
            problems.clear(check.problem.reason)
    known = {each.reason for each in problems.current}
    return (*problems.current, *(found for found in results if found and found.reason not in known))


async def check_periodically(problems: Problems) -> None:
    """Run the periodic checks of a process until canceled, and report those that keep failing."""
    failures: dict[str, int] = {}
    while True:
        await asyncio.sleep(PERIOD_SECONDS)
        for check in [each for each in problems.checks if each.is_periodic]:
            reason = check.problem.reason
            found = await _run(check)
            failures[reason] = failures.get(reason, 0) + 1 if found else 0
            if found is None:
                problems.clear(reason)
            elif failures[reason] >= FAILURE_THRESHOLD:
                problems.report(found)


async def _run(check: HealthCheck) -> Problem | None:
    try:
        async with time_limit(TIMEOUT_SECONDS):
            cause = await check.run()
    except Exception as error:  # noqa: BLE001 - any error means that the function does not work
        cause = str(error) or ("the check timed out" if isinstance(error, TimeoutError) else repr(error))
    return check.problem.because(cause) if cause else None
