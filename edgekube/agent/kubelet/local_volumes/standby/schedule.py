"""Decides when a primary updates each standby copy, and reports the results."""

import asyncio
import contextlib
import logging
import time
from collections import defaultdict
from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from edgekube.agent.kubelet.containers.freeze import FreezeError, Freezer
from edgekube.agent.kubelet.local_volumes.base import VolumeHandle
from edgekube.agent.kubelet.local_volumes.standby.peers import Peers
from edgekube.agent.kubelet.local_volumes.standby.protocol import MAX_ERROR_LENGTH, Disconnected
from edgekube.agent.kubelet.local_volumes.standby.sender import FREEZE_LIMIT_SECONDS, CopyResult, Sender
from edgekube.api.edge.local_volumes import StandbyCopy
from edgekube.lib.clock import format_time
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.supervisor import Component, LoopGroup
from edgekube.lib.tasks import time_limit

log = logging.getLogger(__name__)

DEFAULT_INTERVAL_SECONDS = 300
MAX_CONCURRENT_COPIES = 3
MAX_CONCURRENT_COPIES_PER_NAMESPACE = 2
"""A pod can make rsync hang, for example on a FIFO. One namespace must therefore not occupy all slots."""
MIN_OVERDUE_SECONDS = 30
"""A copy no longer counts as current when an attempt has taken this long, and longer than the interval."""
RUNNING_TIME_FACTOR = 4
"""After a freeze, a pod runs for at least this multiple of its duration, even if a copy is then late."""
UNREPORTED_DISCONNECTS = 3
"""A new standby may receive its role a little later than the primary, which is not a problem."""


def plan_pause(result: CopyResult, *, now: float, interval: float, copy_seconds: float) -> float:
    """Return the seconds until the next copy, so that it ends before this one is one interval old.

    `copy_seconds` is the duration of the last copy that transferred data. The next may take twice as long.
    """
    pause = result.data_at + 0.9 * interval - 2 * copy_seconds - now
    shortest = interval / 2 if result.was_unchanged else interval / 10
    return max(pause, shortest, RUNNING_TIME_FACTOR * result.frozen_seconds)


def plan_retry(error: Exception, *, failures: int, interval: float) -> float:
    """Return the seconds until the next attempt, after a number of consecutive failures."""
    backoff = 2.0 ** min(failures - 1, 12)
    if isinstance(error, FreezeError):
        # Each attempt interrupts the application for the longest allowed time, and will probably fail again.
        return max(interval, min(RUNNING_TIME_FACTOR * FREEZE_LIMIT_SECONDS * backoff, 3600))
    return min(backoff, interval, 60) if isinstance(error, Disconnected) else min(5 * backoff, interval)


class CopyScheduler:
    """Keeps the standby copies of this node's volumes up to date."""

    def __init__(self, peers: Peers, freezer: Freezer) -> None:
        self._peers = peers
        self._freezer = freezer
        self._slots = asyncio.Semaphore(MAX_CONCURRENT_COPIES)
        self._namespace_slots = defaultdict[str, asyncio.Semaphore](
            lambda: asyncio.Semaphore(MAX_CONCURRENT_COPIES_PER_NAMESPACE)
        )

    async def run(self, handle: VolumeHandle) -> None:
        """Run a loop for each standby of one volume, until the task is canceled."""
        tasks: dict[str, asyncio.Task[None]] = {}
        reports: dict[str, StandbyCopy] = {}

        def report(*changed: StandbyCopy) -> None:
            reports.update({each.node: each for each in changed})
            handle.report_standbys(tuple(reports[node] for node in sorted(reports)))

        with handle.changes() as changes:
            async with LoopGroup() as group:
                while True:
                    changes.clear()
                    nodes = {each.node for each in handle.volume.spec.placements if each.role == "Standby"}
                    for node in tasks.keys() - nodes:
                        await group.stop(tasks.pop(node))
                        reports.pop(node, None)
                        report()
                    for node in nodes - tasks.keys():
                        loop = partial(self._keep_current, handle, StandbyCopy(node=node), report=report)
                        tasks[node] = group.start(Component(node, loop))
                    await changes.wait()

    async def _keep_current(
        self, handle: VolumeHandle, state: StandbyCopy, *, report: Callable[[StandbyCopy], None]
    ) -> None:
        for earlier in handle.standbys:
            if earlier.node == state.node and earlier.is_current:
                # This loop was restarted, and the volume may have changed in the meantime.
                report(replace(earlier, is_current=False))
        sender = Sender(handle, state.node, peers=self._peers, freezer=self._freezer)
        now = asyncio.get_running_loop().time
        failures = 0
        copy_seconds = 0.0
        verified_time = state.time
        while True:
            interval, handover = _settings(handle)
            started_at = now()
            overdue = replace(state, time=verified_time, is_current=False)
            on_overdue = partial(report, overdue) if state.is_current else lambda: None
            try:
                result = await self._copy(sender, handle, on_overdue=on_overdue)
            except (EdgekubeError, OSError) as error:
                failures += 1
                pause = plan_retry(error, failures=failures, interval=interval)
                if failures > UNREPORTED_DISCONNECTS or not isinstance(error, Disconnected):
                    if not state.error:
                        name = handle.volume.metadata.name
                        log.warning("cannot copy the volume %s to node %s: %s", name, state.node, error)
                    data_time = "" if sender.is_copy_missing else verified_time
                    state = StandbyCopy(node=state.node, time=data_time, error=str(error)[:MAX_ERROR_LENGTH])
            else:
                failures = 0
                handle.confirm_copy(state.node, result.data_at)
                verified_time = format_time(time.time() - (now() - result.data_at))
                # The report of an unchanged volume stays the same, so that the server writes nothing.
                if not result.was_unchanged:
                    copy_seconds = now() - started_at
                    state = replace(state, time=verified_time)
                state = replace(state, is_current=result.was_unchanged, handover=handover, error="")
                pause = plan_pause(result, now=now(), interval=interval, copy_seconds=copy_seconds)
            if state.time or state.error:
                report(state)
            await _wait(handle, pause, settings=(interval, handover))

    async def _copy(
        self, sender: Sender, handle: VolumeHandle, *, on_overdue: Callable[[], None]
    ) -> CopyResult:
        """Make a copy when a slot is free. Call `on_overdue` if the wait and the copy take too long."""
        interval, _ = _settings(handle)
        timer = asyncio.get_running_loop().call_later(max(interval, MIN_OVERDUE_SECONDS), on_overdue)
        try:
            async with self._namespace_slots[handle.volume.spec.claim_namespace], self._slots:
                return await sender.copy()
        finally:
            timer.cancel()


def _settings(handle: VolumeHandle) -> tuple[int, str]:
    """Return the interval, and the handover for which a copy that starts now is the final one."""
    spec = handle.volume.spec
    return (
        spec.copy_interval_seconds or DEFAULT_INTERVAL_SECONDS,
        "" if handle.running_pods() else spec.handover,
    )


async def _wait(handle: VolumeHandle, seconds: float, *, settings: tuple[int, str]) -> None:
    with handle.changes() as changes, contextlib.suppress(TimeoutError):
        async with time_limit(seconds):
            while _settings(handle) == settings:
                await changes.wait()
                changes.clear()
