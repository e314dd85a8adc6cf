"""Checks that the last backup in a volume's status is still at the destination, and records if it is not.

Files can be absent for a while, for example while the owner copies them to a new disk. A backup that started
then would create a second repository in the same directory, and the copy would mix the two. A verification
would report damage. Both therefore wait for the files, unless the owner has requested them.
"""

import asyncio
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import NoReturn

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.errors import NotFound, StatusError
from edgekube.api.resource import key_of
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.clock import format_time, parse_time
from edgekube.server.backups.destination import DestinationConnection, Repositories
from edgekube.server.backups.settings import BackupError

SCHEDULED = "scheduled-"
"""The start of `spec.backupRequest` if the schedule has requested the backup, and not the owner."""
RETURN_SECONDS = 12 * 3600.0
"""The time for which the schedule waits for missing files. A terabyte takes about 8 hours over USB 2."""
RECHECK_SECONDS = 60.0


def is_awaited(missing_since: str, now: float) -> bool:
    """Return whether the schedule still waits for a backup, given its `status.backup.missingSince`."""
    return bool(missing_since) and now < parse_time(missing_since) + RETURN_SECONDS


async def is_missing(volume: LocalVolume, repositories: Repositories) -> bool:
    """Return whether the destination has neither the last backup of a volume nor a later one.

    The status names no backup after a change of the destination. The backups that are recorded there count
    then, because the owner may be copying them from the previous one.

    Raises:
        BackupError: The destination is unavailable.
    """
    status = volume.status.backup
    # The volume's schedule resets the status of another destination.
    if status is None or status.destination != repositories.files.url:
        return False
    repository = repositories.of(volume.metadata.name)
    records = await repository.records()
    if status.id:
        # After a restore of the server, the status can name a backup that the retention has deleted since.
        # A record from the future is older, because the clock was set back after it was written.
        recorded_at = parse_time(status.recorded_at)
        records = [
            each for each in records if each.snapshot == status.id or recorded_at < each.time <= time.time()
        ]
    elif not records:
        return False
    snapshots = await repository.names("snapshots")
    has_snapshot = any(each.snapshot in snapshots for each in records)
    if has_snapshot and await repository.names("keys") and await repository.names("index"):
        return False
    # A disk that was unmounted in the meantime also has no files.
    await repositories.require_prepared()
    return True


async def check(volume: LocalVolume, repositories: Repositories, *, writer: ObjectWriter[LocalVolume]) -> str:
    """Update `status.backup.missingSince`, and return its new value. A failed check changes nothing.

    Raises:
        StatusError: The destination or the API server is unavailable.
    """
    known = volume.status.backup.missing_since if volume.status.backup else ""
    since = (known or format_time(time.time())) if await is_missing(volume, repositories) else ""
    if since != known:
        patch = {"status": {"backup": {"missingSince": since or None}}}
        with suppress(NotFound):
            await writer.patch(key_of(volume), patch, subresource="status")
    return since


async def refuse_while_missing(
    volume: LocalVolume, repositories: Repositories, *, writer: ObjectWriter[LocalVolume]
) -> None:
    """Check a volume's last backup now, and raise BackupError if the schedule must wait for it."""
    if is_awaited(await check(volume, repositories, writer=writer), time.time()):
        raise BackupError(f"{repositories.files.url} lacked the last backup of the volume")


async def watch_missing(
    volumes: Iterable[LocalVolume], destination: DestinationConnection, *, writer: ObjectWriter[LocalVolume]
) -> NoReturn:
    """Notice soon when the missing backup of a volume in use has returned. `volumes` must be a live view."""
    while True:
        await asyncio.sleep(RECHECK_SECONDS)
        for volume in list(volumes):
            if volume.status.backup and volume.status.backup.missing_since and not volume.spec.retention:
                with suppress(StatusError):  # The server's schedule reports a lasting failure.
                    async with destination.open() as repositories:
                        await check(volume, repositories, writer=writer)
