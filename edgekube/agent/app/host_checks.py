"""Repeat the checks of the machine's prerequisites, so that their problems reach the server's list."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from pathlib import Path

from edgekube.host.board import preflight
from edgekube.host.board.checks import network
from edgekube.host.board.linux import LinuxBoard
from edgekube.lib.health_checks import keep_reporting
from edgekube.lib.problems import Problem, Problems, merged

PERIOD_SECONDS = 40.0


async def check_host(data_dir: Path, checks: Sequence[preflight.CheckFunction]) -> list[Problem]:
    """Run checks on this machine in a thread, because they block."""
    inputs = replace(LinuxBoard(server=False).check_inputs(), data_dir=str(data_dir))
    if inputs.is_container:
        checks = [each for each in checks if each in preflight.IN_CONTAINER]
    return await asyncio.to_thread(preflight.run, inputs, checks)


async def keep_checking(
    problems: Problems,
    check: Callable[[Sequence[preflight.CheckFunction]], Awaitable[list[Problem]]],
    *,
    is_routed: Callable[[], bool],
) -> None:
    """Report each problem that two consecutive runs find, and clear it when it has ended.

    A single run may fall into a package upgrade or lose a packet. Only the check of the name servers sends
    traffic, so it stops once it has passed. It proves nothing until `is_routed` reports a default route.
    """
    needs_dns = True

    async def find() -> list[Problem]:
        nonlocal needs_dns
        was_routed = is_routed()
        found = merged(await check((*preflight.BY_AGENT, network.dns) if needs_dns else preflight.BY_AGENT))
        is_failing = any(each.reason == "UpstreamDnsFailing" for each in found)
        needs_dns = needs_dns and (is_failing or not was_routed)
        return found

    await asyncio.sleep(PERIOD_SECONDS)
    await keep_reporting(find, problems, grace_seconds=PERIOD_SECONDS / 2, interval_seconds=PERIOD_SECONDS)
