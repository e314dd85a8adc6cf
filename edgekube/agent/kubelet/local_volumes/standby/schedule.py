"""Decides when a primary updates each standby copy, and reports the results."""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from msgspec.structs import replace

from edgekube.agent.kubelet.local_volumes.base import VolumeHandle
from edgekube.agent.kubelet.local_volumes.disk_images.capture import Snapshotter
from edgekube.agent.kubelet.local_volumes.standby.peers import Peers
from edgekube.agent.kubelet.local_volumes.standby.protocol import (
    MAX_ERROR_LENGTH,
    Disconnected,
    FullCopyInterrupted,
    snapshot_prefix,
)
from edgekube.agent.kubelet.local_volumes.standby.sender import CopyResult, Sender
from edgekube.api.edge.local_volumes import StandbyCopy, placement_of
from edgekube.lib.aio import Signal, race, wait_for_event
from edgekube.lib.clock import format_time
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.fair_queue import FairQueue
from edgekube.lib.process.heavy_jobs import heavy_job
from edgekube.lib.supervisor import Component, LoopGroup

log = logging.getLogger(__name__)

DEFAULT_INTERVAL_SECONDS = 300
MAX_CONCURRENT_COPIES = 3
MAX_CONCURRENT_COPIES_PER_NAMESPACE = 2
"""A pod can make its copies arbitrarily slow. One namespace must therefore not occupy all slots."""
MAX_RETRY_SECONDS = 3600
GROUP_POLL_SECONDS = 1.0
UNREPORTED_DISCONNECTS = 3
"""A new standby may receive its role a little later than the primary, which is not a problem."""
UNREPORTED_SECONDS = 30.0
"""The longest time from the first of these failures to the last. Each may have waited for a timeout."""


def plan_pause(result: CopyResult, *, now: float, interval: float, copy_seconds: float) -> float:
    """Return the seconds until the next copy, so that it ends before this one is one interval old.

    `copy_seconds` is the duration of the last copy that transferred data. The next may take twice as long.
    """
    pause = result.data_at + 0.9 * interval - 2 * copy_seconds - now
    shortest = interval / 2 if result.was_unchanged else interval / 10
    return max(pause, shortest)


def plan_retry(error: Exception, *, failures: int, interval: float, wasted_seconds: float) -> float:
    """Return the seconds until the next attempt, after a number of consecutive failures.

    `wasted_seconds` is the duration of the failed attempt. A large copy that always fails near its end must
    not wear out the standby's card.
    """
    backoff = 2.0 ** min(failures - 1, 12)
    if isinstance(error, Disconnected) and not isinstance(error, FullCopyInterrupted):
        return min(backoff, interval, 60)
    return max(min(5 * backoff, interval), min(wasted_seconds * min(failures - 1, 30), MAX_RETRY_SECONDS))


class _GroupChanged(EdgekubeError):
    """A pod with further volumes has arrived during a copy, as after a move or a failover."""


class CopyScheduler:
    """Keeps the standby copies of this node's volumes up to date."""

    def __init__(self, peers: Peers, snapshotter: Snapshotter) -> None:
        self._peers = peers
        self._snapshotter = snapshotter
        self._links: dict[tuple[VolumeHandle, str], _Link] = {}
        self._changed = Signal()
        self._queue = FairQueue(limit=MAX_CONCURRENT_COPIES, per_owner=MAX_CONCURRENT_COPIES_PER_NAMESPACE)
        self._final_queue = FairQueue(
            limit=MAX_CONCURRENT_COPIES, per_owner=MAX_CONCURRENT_COPIES_PER_NAMESPACE
        )
        """The final copies of moves. Their pods have stopped, and another volume's copy can take hours."""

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
                    self._changed.notify()
                    nodes = {each.node for each in handle.volume.spec.placements if each.role == "Standby"}
                    for node in tasks.keys() - nodes:
                        await group.stop(tasks.pop(node))
                        reports.pop(node, None)
                        report()
                    for node in nodes - tasks.keys():
                        loop = partial(self._keep_current, handle, node, report=report)
                        tasks[node] = group.start(Component(node, loop))
                    await changes.wait()

    async def _keep_current(
        self, handle: VolumeHandle, node: str, *, report: Callable[[StandbyCopy], None]
    ) -> None:
        for earlier in handle.standbys:
            if earlier.node == node and earlier.is_current:
                # This loop was restarted, and the volume may have changed in the meantime.
                report(replace(earlier, is_current=False))
        sender = Sender(handle, node, peers=self._peers, snapshotter=self._snapshotter)
        link = self._links[handle, node] = _Link(handle, node, sender=sender, report=report)
        try:
            while True:
                await link.until_due()
                if group := self._group_of(link):
                    await self._copy_while_open(group)
                else:
                    await asyncio.sleep(GROUP_POLL_SECONDS)
        finally:
            del self._links[handle, node]
            link.is_closed = True
            self._changed.notify()
            # The loop of a sibling may be reading this volume, whose data is about to be moved.
            await self._changed.until(lambda: not link.is_busy)

    def _group_of(self, link: "_Link") -> list["_Link"]:
        """Return the volumes that must be copied together with one, or [] if any of them is not ready."""
        if link.handle.must_keep_copy_on(link.node):
            return []  # This volume may have to follow with its copy of the same moment.
        if not link.handle.has_snapshots:
            return [link] if link.is_moving else []
        group = [link]
        for sibling in link.handle.siblings():
            placement = placement_of(sibling.volume, link.node)
            other = self._links.get((sibling, link.node))
            if other and sibling.has_snapshots:
                group.append(other)
            elif placement and placement.role == "Standby" and not (other and link.is_moving):
                return []  # Only a plain directory moves separately.
        return [] if any(each.is_busy for each in group) else group

    async def _copy_while_open(self, group: Sequence["_Link"]) -> None:
        for link in group:
            link.is_busy = True
        siblings = set(group[0].handle.siblings())
        is_final = any(each.is_final for each in group)

        def must_end(link: _Link) -> bool:
            is_in_wrong_queue = link.is_final and not is_final and not link.has_begun
            return link.is_closed or is_in_wrong_queue

        try:
            await race(
                self._copy(group, siblings),
                self._changed.until(lambda: any(map(must_end, group))),
            )
        finally:
            for link in group:
                link.is_busy = False
                link.has_begun = False
            self._changed.notify()

    async def _copy(self, group: Sequence["_Link"], siblings: set[VolumeHandle]) -> None:
        first, *others = group

        def check_siblings() -> None:
            if not siblings.issuperset(first.handle.siblings()):
                raise _GroupChanged

        copy = partial(first.sender.copy, [each.sender for each in others], on_captured=check_siblings)
        for link in group:
            copy = partial(link.within_space, copy)
        queue = self._final_queue if any(each.is_final for each in group) else self._queue
        # The standby receives without waiting, so two nodes can copy to each other.
        async with (
            queue.slot(first.handle.volume.spec.claim_namespace),
            heavy_job(wait_seconds=min(_wait_seconds(each.handle) for each in group)),
        ):
            for link in group:
                link.begin()
            try:
                result = await copy()
            except _GroupChanged:
                return  # The links are still due.
            except (EdgekubeError, OSError) as error:
                for link in group:
                    link.fail(error)
            else:
                for link in group:
                    link.succeed(result)


class _Link:
    """The copies of one volume to one standby. The loop of any volume of the same pod can make them."""

    def __init__(
        self, handle: VolumeHandle, node: str, *, sender: Sender, report: Callable[[StandbyCopy], None]
    ) -> None:
        self.handle = handle
        self.node = node
        self.sender = sender
        self.is_busy = False
        self.has_begun = False
        """Whether a busy link has stopped waiting for other jobs."""
        self.is_closed = False
        self._report = report
        self._now = asyncio.get_running_loop().time
        self._state = StandbyCopy(node=node)
        self._verified_time = ""
        self._failures = 0
        self._failing_since = 0.0
        self._lost_full_copies = 0
        self._copy_seconds = 0.0
        self._early_copies = handle.space.early_copies
        self._was_paused = False
        self._settings = _settings(handle)
        self._started_at = self._now()
        self._due_at = self._now()

    @property
    def is_moving(self) -> bool:
        transition = self.handle.volume.spec.transition
        return transition is not None and (transition.action, transition.to_node) == ("Move", self.node)

    @property
    def is_final(self) -> bool:
        return self.is_moving and bool(self.handle.volume.spec.handover)

    async def until_due(self) -> None:
        with self.handle.changes() as changes:
            while _settings(self.handle) == self._settings and not self._is_due_early():
                due_at = self._due_at
                if not await wait_for_event(changes, due_at - self._now()) and self._due_at <= due_at:
                    return
                changes.clear()

    def _is_due_early(self) -> bool:
        if self._was_paused:
            return self._pause_seconds() <= 0
        return not self._failures and self._early_copies != self.handle.space.early_copies

    def _pause_seconds(self) -> float:
        """Return the rest of the pause after a lack of space. A move does not wait, as it frees the disk."""
        if self.handle.volume.spec.transition:
            return 0
        return self.handle.space.paused_until.get(snapshot_prefix(self.node), -math.inf) - self._now()

    async def within_space(self, copy: Callable[[], Awaitable[CopyResult]]) -> CopyResult:
        """Return the result of `copy`. Raise DiskFull if the volume's disk has no room for its snapshots."""

        async def copy_unless_paused() -> CopyResult:
            if (seconds := self._pause_seconds()) > 0:
                self._was_paused = True
                hours = math.ceil(seconds / 3600)
                raise self.handle.space.error(
                    f"it has deleted the snapshot for this copy. A full copy follows within {hours} h"
                )
            return await copy()

        return await self.handle.space.unless_stopped(snapshot_prefix(self.node), copy_unless_paused)

    def begin(self) -> None:
        self.has_begun = True
        self._early_copies = self.handle.space.early_copies
        self._was_paused = False
        self._settings = _settings(self.handle)
        self._started_at = self._now()
        self._due_at = self._now()

    def succeed(self, result: CopyResult) -> None:
        interval, handover = self._settings
        now = self._now()
        self._failures = 0
        self._lost_full_copies = 0
        self._verified_time = format_time(time.time() - (now - result.data_at))
        if not result.was_unchanged:
            self._copy_seconds = now - self._started_at
        # The report of an unchanged volume stays the same, so that the server writes nothing.
        data_time = (result.was_unchanged and self._state.time) or self._verified_time
        self._state = StandbyCopy(
            node=self.node, time=data_time, is_current=result.was_unchanged, handover=handover
        )
        self._due_at = now + plan_pause(result, now=now, interval=interval, copy_seconds=self._copy_seconds)
        self.handle.confirm_copy(self.node, result.data_at)
        self._report(self._state)

    def fail(self, error: Exception) -> None:
        now = self._now()
        if not self._failures:
            self._failing_since = now
        self._failures += 1
        failures = self._failures
        if isinstance(error, FullCopyInterrupted):
            self._lost_full_copies += 1
            failures = self._lost_full_copies
        self._due_at = now + plan_retry(
            error, failures=failures, interval=self._settings[0], wasted_seconds=now - self._started_at
        )
        message = str(error)
        is_brief = self._failures <= UNREPORTED_DISCONNECTS and now - self._failing_since < UNREPORTED_SECONDS
        if self._lost_full_copies > 1 and isinstance(error, Disconnected):
            message += (
                f". A full copy was interrupted {self._lost_full_copies} times, and starts from the "
                "beginning each time. Give the nodes a stable connection until it is complete"
            )
        elif is_brief and isinstance(error, Disconnected):
            return
        if not self._state.error:
            name = self.handle.volume.metadata.name
            log.warning("cannot copy the volume %s to node %s: %s", name, self.node, error)
        data_time = "" if self.sender.is_copy_missing else self._verified_time
        self._state = StandbyCopy(node=self.node, time=data_time, error=message[:MAX_ERROR_LENGTH])
        self._report(self._state)


def _wait_seconds(handle: VolumeHandle) -> float:
    """Return the time for which a copy waits for other heavy jobs, which `plan_pause` leaves spare.

    The copies of a move do not wait, because its pods may be stopped at any moment.
    """
    spec = handle.volume.spec
    if spec.transition or spec.handover:
        return 0
    return min(_settings(handle)[0], DEFAULT_INTERVAL_SECONDS) / 10


def _settings(handle: VolumeHandle) -> tuple[int, str]:
    """Return the interval, and the handover for which a copy that starts now is the final one."""
    spec = handle.volume.spec
    return (
        spec.copy_interval_seconds or DEFAULT_INTERVAL_SECONDS,
        "" if handle.running_pods() else spec.handover,
    )
