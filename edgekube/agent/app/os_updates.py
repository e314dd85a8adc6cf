"""Report the machine's pending security updates, and whether it needs a reboot.

Package lists cost network data and flash writes. The agent downloads them only if the owner installs
security updates through the cluster, and only on a node that is not metered and has no budget.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from pathlib import Path

import msgspec

from edgekube.agent.state.cluster_cache import ClusterCache
from edgekube.api.edge.budgets import is_metered
from edgekube.api.edge.host_changes import lists_updates
from edgekube.api.edge.os_updates import MAX_LISTS_AGE_SECONDS, OS_UPDATES_ANNOTATION, OsUpdates
from edgekube.api.resource import Key
from edgekube.host.board.system_files import SystemFiles
from edgekube.host.service import os_updates, upgrade_status
from edgekube.host.service.os_updates import AptError, PackageState, PendingUpdates
from edgekube.lib.process.heavy_jobs import heavy_job
from edgekube.lib.tasks import time_limit

log = logging.getLogger(__name__)

WITH_PROXY = ("sh", str(Path(__file__).parents[2] / "install/upgrade.sh"), "with_proxy")
"""Runs a command with the proxy that apt also has when it installs the updates."""
POLL_SECONDS = 60.0
RETRY_SECONDS = 3600.0
JOB_SECONDS = 300.0
"""The limit for the wait for other heavy jobs, and also for the run of apt."""
REFRESH_RETRY_SECONDS = 86400.0
REFRESH_AGE_SECONDS = MAX_LISTS_AGE_SECONDS - 2 * REFRESH_RETRY_SECONDS
"""The age at which the lists are downloaded again. It allows for a second attempt before they expire."""


def may_refresh_lists(cache: ClusterCache, node_name: str) -> bool:
    """Return whether the agent may download package lists now."""
    node = cache.nodes.get(Key("", node_name))
    return (
        node is not None
        and not is_metered(node.metadata.annotations)
        and any(lists_updates(pod.metadata) for pod in cache.pods)
        and not upgrade_status.is_in_progress()
    )


async def keep_annotating(
    files: SystemFiles,
    annotate: Callable[[str, str], None],
    *,
    wait_for_apps: Callable[[], Awaitable[None]],
    may_refresh: Callable[[], bool],
) -> None:
    """Keep the Node's annotation up to date. Return at once if the node has no operating system of its own.

    That is the case in the lab and in containers, whose first process is not systemd.
    """
    if files.text("/proc/1/comm") != "systemd":
        return
    await wait_for_apps()
    clock = asyncio.get_running_loop().time
    counted = None
    pending = None
    retry_at = 0.0
    refresh_at = 0.0
    while True:
        state = await asyncio.to_thread(os_updates.read_package_state, files)
        if state != counted or (pending is None and clock() >= retry_at):
            pending = await _find_pending(files, state)
            counted = state
            retry_at = clock() + RETRY_SECONDS
        report = OsUpdates(
            count=len(pending.automatic) + len(pending.manual) if pending else None,
            manual=len(pending.manual) if pending else 0,
            lists_time=state.lists_time,
            reboot_required=await asyncio.to_thread(os_updates.needs_reboot, files),
        )
        annotate(OS_UPDATES_ANNOTATION, msgspec.json.encode(report).decode())
        if time.time() - state.lists_time > REFRESH_AGE_SECONDS and clock() >= refresh_at and may_refresh():
            refresh_at = clock() + REFRESH_RETRY_SECONDS
            await _refresh_lists()
        await asyncio.sleep(POLL_SECONDS)


async def _find_pending(files: SystemFiles, state: PackageState) -> PendingUpdates | None:
    if not state.lists:
        return None
    try:
        async with heavy_job(wait_seconds=JOB_SECONDS), time_limit(JOB_SECONDS):
            return await os_updates.find_pending(files, state)
    except (OSError, AptError) as error:
        log.warning("cannot count the security updates: %r", error)
        return None


async def _refresh_lists() -> None:
    # upgrade.sh takes the same lock, because apt fails at once if another process is downloading lists.
    lock = ("flock", "--no-fork", os_updates.LISTS)
    try:
        async with heavy_job(wait_seconds=JOB_SECONDS), time_limit(JOB_SECONDS):
            await os_updates.run_apt(*WITH_PROXY, *lock, "apt-get", "update", "--quiet=2", "--error-on=any")
    except (OSError, AptError) as error:
        log.warning("cannot download the package lists: %r", error)
