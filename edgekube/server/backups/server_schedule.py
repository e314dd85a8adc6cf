"""Uploads and verifies the server's snapshots on schedule. Only the leader runs this."""

import asyncio
import os
import time
from collections.abc import Sequence
from contextlib import suppress
from urllib.parse import urlsplit

from edgekube.api.edge.backups import BackupConfiguration
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.errors import StatusError
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.apiserver.store.base import StoreError
from edgekube.client.control.writer import ObjectWriter
from edgekube.client.typed import Client
from edgekube.lib.aio import race, wait_for_event
from edgekube.lib.backoff import Backoff
from edgekube.lib.problems import Problem, Problems
from edgekube.lib.tasks import time_limit
from edgekube.server.backups import key_change, last_backup
from edgekube.server.backups.destination import VERIFIED, DestinationConnection, Repositories
from edgekube.server.backups.images import ImageBackup, LocalImages
from edgekube.server.backups.records import Record, plan_retention, seconds_until_due
from edgekube.server.backups.retention import longest_retention
from edgekube.server.backups.settings import BackupError, Settings
from edgekube.server.backups.volume_schedule import FIRST_RETRY_SECONDS, MAX_RETRY_SECONDS
from edgekube.server.snapshots.archive import Snapshots

FAILED = "ServerBackupFailed"
DAMAGED = "ServerBackupDamaged"
OVER_LIMIT = "BackupsOverLimit"
LARGE = "ServerBackupsLarge"
UNCONFIRMED = "BackupsUnconfirmed"
REMOVAL_STUCK = "BackupRemovalStuck"
EARLY_RETENTION_PERCENT = 10
LARGE_PERCENT = 25
"""The part of the size limit that the server's backups may take from the volumes without a warning."""
REACH_CHECK_SECONDS = 45.0
CONNECT_SECONDS = 10.0
RECONNECT_SECONDS = 1.0
DEFAULT_PORTS = {"sftp": 22, "http": 80, "https": 443}
CONNECTION_CHECK_SECONDS = 3600.0
"""The interval of test connections. Each one starts rclone, and causes a login at a remote destination."""


def last_complete_backup(records: Sequence[Record]) -> int | None:
    """Return the time of the server's newest backup, or None if it may lack a volume that has a backup."""
    last = next((record.data_time for record in reversed(records) if not record.volume), None)
    first_backups = (record.time for record in records if record.volume and record.number == 1)
    return None if last is None or any(first > last for first in first_backups) else last


async def is_reachable(url: str) -> bool:
    """Return whether a directory is writable, or a remote destination accepts a TCP connection."""
    if url.startswith("/"):
        return await asyncio.to_thread(os.access, f"{url}/server/keys", os.W_OK)
    try:
        parts = urlsplit(url.removeprefix("s3:"))
        async with time_limit(CONNECT_SECONDS):
            _, writer = await asyncio.open_connection(
                parts.hostname, parts.port or DEFAULT_PORTS.get(parts.scheme)
            )
    except (OSError, ValueError):
        return False
    writer.close()
    return True


async def _has_large_surplus(repositories: Repositories, configuration: BackupConfiguration) -> bool:
    """Return whether the server's backups are large, and the retention would delete most of them.

    Any namespace can cause a backup each minute, which could fill the destination between verifications.
    """
    size = sum((await repositories.files.sizes("server")).values())
    if size <= configuration.max_size_bytes * EARLY_RETENTION_PERCENT // 100:
        return False
    records = await repositories.server.records()
    retention = await longest_retention(repositories.files, configuration.retention)
    return len(records) > 2 * len(plan_retention(records, retention))


class ServerSchedule:
    """Keeps the server's backups current, and reports a failure as a problem of the server."""

    def __init__(
        self,
        settings: Settings,
        destination: DestinationConnection,
        *,
        client: Client,
        volumes: ObjectWriter[LocalVolume],
        snapshots: Snapshots,
        images: LocalImages,
        problems: Problems,
    ) -> None:
        self._settings = settings
        self._destination = destination
        self._client = client
        self._volumes = volumes
        self._snapshots = snapshots
        self._images = images
        self._problems = problems
        self._wake = asyncio.Event()
        self._is_outdated = False
        self.last_backup = 0
        """The Unix time of the newest backup, or 0 if it is unknown."""
        self.stored_images = frozenset[tuple[str, str]]()
        """The repositories and digests of the images at the destination. It is empty after a failure."""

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
                        if await key_change.is_pending(repositories, configuration):
                            await self._change_key(repositories, configuration)
                            continue
                        await self._check_last_backups(repositories)
                        self.last_backup = await self._back_up(repositories, configuration)
                        damage = await self._maintain(repositories, configuration)
                        self._report(DAMAGED, damage)
                        images = ImageBackup()
                        for newest in (await repositories.server.records())[-1:]:
                            images = await repositories.back_up_images(
                                newest.snapshot, self._images, limit=configuration.max_size_bytes
                            )
                        self.stored_images = frozenset() if damage else images.stored
                        self._report(FAILED, "")
                        await self._finish_deletions(repositories)
                        size_problems = await self._size_problems(repositories, images)
                    self._problems.update(OVER_LIMIT, size_problems)
                    backoff.forget(FAILED)
                    if any(each.reason == OVER_LIMIT for each in size_problems):
                        await wait_for_event(self._wake, CONNECTION_CHECK_SECONDS)
                    elif not self._is_outdated:
                        await self._wait_until_due(configuration.schedule, self.last_backup)
                except (StatusError, StoreError) as error:
                    self.stored_images = frozenset()
                    self._report(FAILED, str(error))
                    await wait_for_event(self._wake, backoff.next(FAILED))
        finally:
            self.stored_images = frozenset()
            self.last_backup = 0
            for reason in (FAILED, DAMAGED, OVER_LIMIT, UNCONFIRMED, REMOVAL_STUCK):
                self._report(reason, "")

    async def _check_last_backups(self, repositories: Repositories) -> None:
        """Mark the volumes whose last backup has vanished, and report if one cannot be checked."""
        failure = ""
        for volume in (await self._client.list(LOCAL_VOLUMES)).items:
            try:
                await last_backup.check(volume, repositories, writer=self._volumes)
            except BackupError as error:
                await repositories.require_prepared()  # An outage is the problem `FAILED`.
                failure = str(error)
        self._report(UNCONFIRMED, failure)

    async def _finish_deletions(self, repositories: Repositories) -> None:
        """Free the space of removed backups. A failure must not delay or hide other work."""
        try:
            await repositories.finish_deletions(self._volumes.get_live)
        except StatusError as error:
            await repositories.require_prepared()  # An outage is the problem `FAILED`.
            self._report(REMOVAL_STUCK, str(error))
        else:
            self._report(REMOVAL_STUCK, "")

    async def _change_key(self, old: Repositories, configuration: BackupConfiguration) -> None:
        # The connection may still be that of the previous configuration.
        if old.files.url == configuration.destination.url:
            self._report(FAILED, f"{key_change.PAUSED}. The server is copying them to the new key")
            moved = await key_change.move_backups(old, configuration, key=self._snapshots.key())
            await self._settings.save(moved)
        await asyncio.sleep(RECONNECT_SECONDS)

    async def _size_problems(self, repositories: Repositories, images: ImageBackup) -> list[Problem]:
        """Return the problems with the size limit. They name the namespace that enlarges the snapshots."""
        limit = self._settings.current().max_size_bytes
        size = sum((await repositories.files.sizes("server")).values())
        is_large = 100 * size > LARGE_PERCENT * limit and any(
            each.volume for each in await repositories.records()
        )
        refusal = await self._size_refusal(repositories)
        cause = await self._snapshots.describe_size() if refusal or is_large else ""
        problems = []
        if message := f"{refusal}. {cause}" if refusal else images.refusal:
            problems.append(Problem(reason=OVER_LIMIT, message=message))
        if is_large:
            message = f"They use {size / 1e6:.0f} MB of the limit of {limit / 1e6:.0f} MB. {cause}"
            problems.append(Problem(reason=LARGE, message=message))
        return problems

    async def _size_refusal(self, repositories: Repositories) -> str:
        """Return why the size limit pauses the server's backups, or "" if it does not."""
        limit = self._settings.current().max_size_bytes
        usage = await repositories.space.measure_server()
        needed = usage.own_bytes
        for newest in (await repositories.server.records())[-1:]:
            needed += (await repositories.server.describe(newest)).size_bytes or 0
        if needed <= (room := usage.server_allowance(limit)):
            return ""
        return (
            f"new backups are paused, because the server's backups would use {needed / 1e6:.0f} MB, and the "
            f"other backups and their reserves leave {max(0, room) / 1e6:.0f} MB of {limit / 1e6:.0f} MB"
        )

    async def watch_destination(self) -> None:
        """Test the destination fully whenever a cheap check or any use of it has a new result."""
        with suppress(StatusError):  # `run` reports invalid settings.
            await race(self._watch_reachability(), self._watch_uses())

    async def _watch_reachability(self) -> None:
        was_reachable = True
        while True:
            url = self._settings.current().destination.url
            if was_reachable != await is_reachable(url):
                was_reachable = not was_reachable
                self._is_outdated |= url.startswith("/")  # Only a write fails on a read-only disk.
                self.retry()
            await asyncio.sleep(REACH_CHECK_SECONDS)

    async def _watch_uses(self) -> None:
        destination = self._destination
        while True:
            await destination.changed.until_changed(
                lambda: destination.is_available, destination.is_available
            )
            self.retry()

    async def _wait_until_due(self, schedule: str, last: float) -> None:
        """Wait for the next backup. Raise BackupError if the destination becomes unavailable meanwhile."""
        unchecked_seconds = 0.0
        while not self._wake.is_set() and (wait := seconds_until_due(schedule, last=last, now=time.time())):
            if unchecked_seconds >= CONNECTION_CHECK_SECONDS:
                async with self._destination.open(check=True) as repositories:
                    if self._problems.has(LARGE) or await self._size_refusal(repositories):
                        return
                    await self._check_last_backups(repositories)
                    await self._finish_deletions(repositories)
                    unchecked_seconds = 0.0
            await wait_for_event(self._wake, wait)
            unchecked_seconds += wait

    async def _back_up(self, repositories: Repositories, configuration: BackupConfiguration) -> int:
        """Upload a snapshot if one is due, and return the time of the newest one."""
        records = await repositories.records()
        newest = next((each.data_time for each in reversed(records) if not each.volume), None)
        is_due = not seconds_until_due(configuration.schedule, last=newest, now=time.time())
        # The size limit never withholds a snapshot without which the existing backups cannot be restored.
        if (
            (last := last_complete_backup(records))
            and await repositories.accepts(self._snapshots.key())
            and (not (is_due or self._is_outdated) or await self._size_refusal(repositories))
        ):
            return last
        self._is_outdated = False
        try:
            return (await repositories.back_up_server(self._snapshots, is_extra=not is_due)).data_time
        except StatusError:
            self._is_outdated = True
            raise

    async def _maintain(self, repositories: Repositories, configuration: BackupConfiguration) -> str:
        """Verify and prune the server's backups if that is due. Return the damage, or ""."""
        files = repositories.files
        times = [int(name) for name in await files.names(VERIFIED) if name.isdecimal()]
        wait = seconds_until_due(
            configuration.verify_schedule, last=max(times, default=None), now=time.time()
        )
        if wait and not await _has_large_surplus(repositories, configuration):
            return ""
        if damage := await repositories.maintain_server(configuration.retention, self._images):
            return damage
        await repositories.forget_verification()
        await files.write(f"{VERIFIED}/{int(time.time())}", b"\n")
        return ""

    def _report(self, reason: str, message: str) -> None:
        """Replace the problem with this reason. An empty message clears it."""
        self._problems.update(reason, [Problem(reason=reason, message=message)] if message else ())
