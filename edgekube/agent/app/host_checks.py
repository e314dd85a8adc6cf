"""Repeat the checks of the machine's prerequisites, so that their problems reach the server's list."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path

from edgekube.host.board import preflight
from edgekube.host.board.checks import network
from edgekube.host.board.linux import LinuxBoard
from edgekube.lib.problems import Problem, Problems, merged

PERIOD_SECONDS = 40.0


def check_host(data_dir: Path, checks: Sequence[preflight.CheckFunction]) -> list[Problem]:
    """Run checks on this machine. This function blocks."""
    inputs = replace(LinuxBoard(server=False).check_inputs(), data_dir=str(data_dir.resolve()))
    if inputs.is_container:
        checks = [each for each in checks if each in preflight.IN_CONTAINER]
    return preflight.run(inputs, checks)


async def keep_checking(
    problems: Problems, check: Callable[[Sequence[preflight.CheckFunction]], Awaitable[list[Problem]]]
) -> None:
    """Report each problem that two consecutive runs find, and clear it when it has ended.

    A single run may fall into a package upgrade or lose a packet. Only the check of the name servers sends
    traffic, so it stops once it has passed.
    """
    previous: set[str] = set()
    needs_dns = True
    while True:
        await asyncio.sleep(PERIOD_SECONDS)
        checks = (*preflight.BY_AGENT, network.dns) if needs_dns else preflight.BY_AGENT
        found = {each.reason: each for each in merged(await check(checks))}
        for reason in sorted(previous):
            if reason in found:
                problems.report(found[reason], key="host")
            else:
                problems.clear(reason, key="host")
        previous = set(found)
        needs_dns = "NoNameServer" in found
