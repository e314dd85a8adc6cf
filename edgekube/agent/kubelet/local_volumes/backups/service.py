"""Takes the backups that the server requests from this node, within the node's data budget."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager, suppress
from functools import partial
from http import HTTPStatus
from pathlib import Path
from typing import NoReturn, Protocol

from edgekube.agent.kubelet.local_volumes.backups import moments, transfer
from edgekube.agent.kubelet.local_volumes.backups.gateway import (
    BackupError,
    Refused,
    Repository,
    ServerUnreachable,
)
from edgekube.agent.kubelet.local_volumes.base import VolumeHandle
from edgekube.agent.kubelet.local_volumes.disk_images.base import BACKUP_PREFIX
from edgekube.agent.kubelet.local_volumes.disk_images.capture import Snapshotter
from edgekube.api.edge.backups import OPEN_FOR_BACKUP, OPEN_FOR_RESTORE
from edgekube.api.edge.local_volumes import BackupAttempt
from edgekube.lib.aio import race
from edgekube.lib.backoff import Backoff
from edgekube.lib.clock import format_time
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.fair_queue import FairQueue, ReportingQueue
from edgekube.lib.problems import EXPECTED
from edgekube.lib.process.heavy_jobs import URGENT_WAIT_SECONDS, heavy_job
from edgekube.lib.tasks import time_limit

log = logging.getLogger(__name__)

BACKUP_LIMIT_HOURS = 12
"""A backup that hangs, for example on a file that a pod has replaced with a FIFO, occupies a slot."""
EXCLUSIVE_SECONDS = 600.0
"""The time after which another namespace may start a second restic.

An interrupted restic would read all changed files again, so a large backup might never finish.
"""
BACKUP_WAIT_SECONDS = 300.0
"""The time for which a backup waits for pulls, copies and other heavy jobs."""
BACKUP_GRACE_SECONDS = 1800.0
RESTORE_GRACE_SECONDS = 60.0
"""A waiting restore is reported sooner than a backup, because its app may be down."""
UNREPORTED_WAIT_SECONDS = 10.0
BUDGET_POLL_SECONDS = 1.0
MAX_RETRY_SECONDS = 300.0


class OpenRepository(Protocol):
    """The function `gateway.open_repository` for this node's servers."""

    def __call__(self, volume: str, *, purpose: str) -> Awaitable[Repository]:
        """Open the repository of a volume."""


class _Postponed(BackupError):
    """The backup cannot run now, and the node must try again."""


class BackupService:
    """Runs backups and restores in two queues, which limit the memory that restic uses.

    Args:
        budget_obstacle: Returns the reason why the node's budget postpones large transfers, or "".
    """

    def __init__(
        self, open_repository: OpenRepository, *, snapshotter: Snapshotter, budget_obstacle: Callable[[], str]
    ) -> None:
        self._open_repository = open_repository
        self._snapshotter = snapshotter
        self._budget_obstacle = budget_obstacle
        self._backups = ReportingQueue(
            FairQueue(limit=2, exclusive_seconds=EXCLUSIVE_SECONDS),
            reason="BackupWaiting",
            grace_seconds=BACKUP_GRACE_SECONDS,
        )
        self._restores = ReportingQueue(
            FairQueue(limit=2, exclusive_seconds=EXCLUSIVE_SECONDS),
            reason="RestoreWaiting",
            grace_seconds=RESTORE_GRACE_SECONDS,
        )

    async def follow_requests(self, handle: VolumeHandle) -> None:
        """Take a backup for each new value of a volume's `spec.backupRequest`, until canceled.

        A new request does not interrupt a running backup, whose uploads would be wasted. A failed backup is
        not repeated, because the server sends a new request.
        """
        backoff = Backoff[None](first=1.0, limit=MAX_RETRY_SECONDS)
        while True:
            try:
                slot = _slot(self._backups, handle)
                async with _reporting_wait(handle, slot, busy_with="the backups of other volumes"):
                    request = handle.volume.spec.backup_request
                    outcome = await self._attempt_and_clean_up(handle, request)
            except _Postponed as reason:
                handle.report_backup(BackupAttempt(request=request, state="Waiting", message=str(reason)))
                await race(self._pause(backoff.next(None)), _until_replaced(handle, request))
                continue
            except (EdgekubeError, OSError) as error:
                log.warning(
                    "cannot back up the volume %s: %s", handle.volume.metadata.name, error, extra=EXPECTED
                )
                outcome = BackupAttempt(request=request, state="Failed", message=str(error))
            handle.report_backup(outcome)
            backoff.forget(None)
            await _until_replaced(handle, request)

    async def restore(self, handle: VolumeHandle, scratch: Path) -> Path:
        """Implement PrepareData for the source Backup. A restore does not wait for the data budget."""
        async with _slot(self._restores, handle):
            repository = await self._open_source(handle)
            async with heavy_job(wait_seconds=URGENT_WAIT_SECONDS):
                return await transfer.restore(repository, scratch)

    async def measure(self, handle: VolumeHandle) -> int:
        """Return the bytes that `restore` will write, or 0 if they are unknown."""
        async with _slot(self._restores, handle):
            repository = await self._open_source(handle)
            async with heavy_job(wait_seconds=URGENT_WAIT_SECONDS):
                return await transfer.restored_bytes(repository)

    async def _open_source(self, handle: VolumeHandle) -> Repository:
        source = handle.volume.spec.source
        volume = (source and source.volume) or handle.volume.metadata.name
        return await self._open_repository(volume, purpose=OPEN_FOR_RESTORE)

    async def _pause(self, seconds: float) -> None:
        await asyncio.sleep(seconds)
        await self._until_budget(allows=True)

    async def _attempt_and_clean_up(self, handle: VolumeHandle, request: str) -> BackupAttempt | None:
        """Take a backup, and delete its snapshot unless the backup will continue later."""
        will_continue = False
        try:
            return await handle.space.unless_stopped(BACKUP_PREFIX, partial(self._attempt, handle, request))
        except (_Postponed, asyncio.CancelledError):
            will_continue = True
            raise
        finally:
            if handle.has_snapshots and not will_continue:
                with suppress(EdgekubeError, OSError):  # The next backup deletes it.
                    await moments.delete_snapshots(handle, self._snapshotter.images)

    async def _attempt(self, handle: VolumeHandle, request: str) -> BackupAttempt | None:
        """Take a backup. Return None if the request has already ended, as after a restart of the agent."""
        name = handle.volume.metadata.name
        try:
            repository = await self._open_repository(name, purpose=OPEN_FOR_BACKUP)
        except ServerUnreachable as error:
            raise _Postponed(str(error)) from error
        except Refused as error:
            if error.status == HTTPStatus.GONE:
                return None
            if error.status == HTTPStatus.CONFLICT:
                raise _Postponed(str(error)) from error
            raise
        if request and handle.space.abandoned_backup == request:
            # A new snapshot would not show the same moment as the backups of the pod's other volumes.
            raise handle.space.error()
        if obstacle := self._budget_obstacle():
            raise _Postponed(obstacle)
        # A server on this machine runs a heavy job to open the repository, so the backup's own starts later.
        job = heavy_job(wait_seconds=BACKUP_WAIT_SECONDS)
        async with _reporting_wait(handle, job, busy_with="a pull, a copy or another heavy job"):
            return await self._back_up(handle, request, repository=repository)

    async def _back_up(self, handle: VolumeHandle, request: str, *, repository: Repository) -> BackupAttempt:
        if any(each.is_converting for each in (handle, *handle.siblings())):
            raise _Postponed("the node is moving the pod's data into a disk image")
        handle.report_backup(BackupAttempt(request=request, state="Running"))
        directory = handle.directory
        taken_at = None
        now = transfer.server_time(repository)
        if handle.has_snapshots:
            directory, taken_at = await moments.snapshot_for(
                handle, request, snapshotter=self._snapshotter, now=now
            )
        backup = transfer.back_up(repository, directory, taken_at=taken_at, verify=handle.verify)
        backup_id = await race(backup, self._interrupt())
        log.info("backed up the volume %s as %s", handle.volume.metadata.name, backup_id[:8])
        return BackupAttempt(
            request=request, state="Succeeded", id=backup_id, time=format_time(taken_at or now)
        )

    async def _interrupt(self) -> NoReturn:
        """Raise an error when a running backup must stop."""
        try:
            async with time_limit(BACKUP_LIMIT_HOURS * 3600):
                await self._until_budget(allows=False)
        except TimeoutError as error:
            raise BackupError(f"the backup did not finish within {BACKUP_LIMIT_HOURS} hours") from error
        raise _Postponed(self._budget_obstacle())

    async def _until_budget(self, *, allows: bool) -> None:
        while bool(self._budget_obstacle()) == allows:  # noqa: ASYNC110 - the budget itself is sampled
            await asyncio.sleep(BUDGET_POLL_SECONDS)


def _slot(queue: ReportingQueue, handle: VolumeHandle) -> AbstractAsyncContextManager[None]:
    spec = handle.volume.spec
    return queue.slot(spec.claim_namespace, f"{spec.claim_namespace}/{spec.claim_name}")


@asynccontextmanager
async def _reporting_wait(
    handle: VolumeHandle, slot: AbstractAsyncContextManager[None], *, busy_with: str
) -> AsyncIterator[None]:
    """Enter `slot`, and report the backup as waiting if that takes long."""

    def report() -> None:
        request = handle.volume.spec.backup_request
        message = f"the node is busy with {busy_with}"
        handle.report_backup(BackupAttempt(request=request, state="Waiting", message=message))

    timer = asyncio.get_running_loop().call_later(UNREPORTED_WAIT_SECONDS, report)
    try:
        async with slot:
            timer.cancel()
            yield
    finally:
        timer.cancel()


async def _until_replaced(handle: VolumeHandle, request: str) -> None:
    with handle.changes() as changed:
        while handle.volume.spec.backup_request == request:
            await changed.wait()
            changed.clear()
