"""Uploads and verifies the server's snapshots on schedule. Only the leader runs this."""

import asyncio
import os
import time
from collections.abc import Sequence
from contextlib import suppress

from edgekube.api.edge.backups import BackupConfiguration
from edgekube.api.errors import StatusError
from edgekube.apiserver.store.base import StoreError
from edgekube.lib.aio import wait_for_event
from edgekube.lib.backoff import Backoff
from edgekube.lib.problems import Problem, Problems
from edgekube.server.backups.destination import VERIFIED, DestinationConnection, Repositories
from edgekube.server.backups.records import Record, seconds_until_due
from edgekube.server.backups.settings import Settings
from edgekube.server.backups.volume_schedule import FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS
from edgekube.server.snapshots.archive import Snapshots

FAILED = "ServerBackupFailed"
DAMAGED = "ServerBackupDamaged"
DIRECTORY_CHECK_SECONDS = 30.0
CONNECTION_CHECK_SECONDS = 3600.0
"""The interval of test connections. Each one starts rclone, and causes a login at a remote destination."""


def last_complete_backup(records: Sequence[Record]) -> int | None:
    """Return the time of the server's newest backup, or None if it may lack a volume that has a backup."""
    last = next((record.time for record in reversed(records) if not record.volume), None)
    first_backups = (record.time for record in records if record.volume and record.number == 1)
    return None if last is None or any(first > last for first in first_backups) else last


class ServerSchedule:
    """Keeps the server's backups current, and reports a failure as a problem of the server."""

    def __init__(
        self,
        settings: Settings,
        destination: DestinationConnection,
        *,
        snapshots: Snapshots,
        problems: Problems,
    ) -> None:
        self._settings = settings
        self._destination = destination
        self._snapshots = snapshots
        self._problems = problems
        self._wake = asyncio.Event()
        self._is_outdated = False
        self.last_backup = 0
        """The Unix time of the newest backup, or 0 if it is unknown."""

    def request_backup(self) -> None:
        """Upload a snapshot soon, because a recovery would need something that the last one lacks."""
        self._is_outdated = True
        self._wake.set()

    def retry(self) -> None:
        """Check now whether any work is due, and whether a reported failure has ended."""
        self._wake.set()

    async def run(self) -> None:
        """Upload and verify snapshots until canceled."""
        backoff = Backoff[str](first=FIRST_RETRY_SECONDS, limit=MAX_RETRY_SECONDS)
        try:
            while True:
                self._wake.clear()
                try:
                    configuration = self._settings.current()
                    async with self._destination.open() as repositories:
                        self.last_backup = await self._back_up(repositories, configuration)
                        self._report(DAMAGED, await self._maintain(repositories, configuration))
                    backoff.forget(FAILED)
                    await self._wait_until_due(configuration.schedule, self.last_backup)
                except (StatusError, StoreError) as error:
                    self._report(FAILED, str(error))
                    await wait_for_event(self._wake, backoff.next(FAILED))
        finally:
            self.last_backup = 0
            self._report(FAILED, "")

    async def watch_directory(self) -> None:
        """Request a backup whenever a local destination stops or starts being writable, until canceled."""
        was_writable = True
        with suppress(StatusError):  # `run` reports invalid settings.
            while (url := self._settings.current().destination.url).startswith("/"):
                if was_writable != await asyncio.to_thread(os.access, f"{url}/server/keys", os.W_OK):
                    was_writable = not was_writable
                    self.request_backup()
                await asyncio.sleep(DIRECTORY_CHECK_SECONDS)

    async def _wait_until_due(self, schedule: str, last: float) -> None:
        """Wait for the next backup. Raise BackupError if the destination becomes unavailable meanwhile."""
        unchecked_seconds = 0.0
        while not self._wake.is_set() and (wait := seconds_until_due(schedule, last=last, now=time.time())):
            if unchecked_seconds >= CONNECTION_CHECK_SECONDS:
                async with self._destination.open(check=True):
                    unchecked_seconds = 0.0
            await wait_for_event(self._wake, wait)
            unchecked_seconds += wait

    async def _back_up(self, repositories: Repositories, configuration: BackupConfiguration) -> int:
        """Upload a snapshot if one is due, and return the time of the newest one."""
        last = last_complete_backup(await repositories.records())
        if (
            last
            and await repositories.accepts(self._snapshots.key())
            and not self._is_outdated
            and seconds_until_due(configuration.schedule, last=last, now=time.time())
        ):
            return last
        self._is_outdated = False
        try:
            return (await repositories.back_up_server(self._snapshots)).time
        except StatusError:
            self._is_outdated = True
            raise

    async def _maintain(self, repositories: Repositories, configuration: BackupConfiguration) -> str:
        """Verify and prune the server's backups if that is due. Return the damage, or ""."""
        files = repositories.files
        times = [int(name) for name in await files.names(VERIFIED) if name.isdecimal()]
        if seconds_until_due(configuration.verify_schedule, last=max(times, default=None), now=time.time()):
            return ""
        if damage := await repositories.server.maintain(configuration.retention):
            return damage
        await repositories.forget_verification()
        await files.write(f"{VERIFIED}/{int(time.time())}", b"\n")
        return ""

    def _report(self, reason: str, message: str) -> None:
        """Replace the problem of this schedule. An empty message clears it."""
        self._problems.update(FAILED, [Problem(reason=reason, message=message)] if message else ())
