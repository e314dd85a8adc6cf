"""Checks that the last backup in a volume's status is still at the destination.

Files can be absent for a while, for example while the owner copies them to a new disk. A backup that started
then would create a second repository in the same directory, and the copy would mix the two. A missing backup
therefore causes no new one, and it delays the next scheduled one.
"""

import asyncio
import time
from contextlib import suppress
from typing import NoReturn

from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.edge.problems import shortened
from edgekube.api.errors import StatusError
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.client.typed import Client
from edgekube.lib.clock import format_time, parse_time
from edgekube.lib.problems import Problem, Problems
from edgekube.server.backups.destination import DestinationConnection, Repositories
from edgekube.server.backups.settings import BackupError

MISSING = "BackupMissing"
UNCONFIRMED = "BackupsUnconfirmed"
SCHEDULED = "scheduled-"
"""The start of `spec.backupRequest` if the schedule has requested the backup, and not the owner."""
RETURN_SECONDS = 12 * 3600.0
"""The time for which a due backup waits for missing files. A terabyte takes about 8 hours over USB 2."""
RECHECK_SECONDS = 60.0


async def is_missing(volume: LocalVolume, repositories: Repositories) -> bool:
    """Return whether the destination has neither the last backup of a volume in use nor a later one.

    Raises:
        BackupError: The destination is unavailable.
    """
    status = volume.status.backup
    # The volume's schedule resets the status of another destination.
    if status is None or not status.id or status.destination != repositories.files.url:
        return False
    if volume.spec.retention:
        return False
    repository = repositories.of(volume.metadata.name)
    records = await repository.records()
    snapshots = await repository.names("snapshots")
    # After a restore of the server, the status can name a backup that the retention has deleted since.
    # A record from the future is older, because the clock was set back after it was written.
    recorded_at = parse_time(status.recorded_at)
    if any(
        each.snapshot in snapshots and (each.snapshot == status.id or recorded_at < each.time <= time.time())
        for each in records
    ):
        return False
    # A disk that was unmounted in the meantime also has no files.
    await repositories.require_prepared()
    return True


async def refuse_while_missing(volume: LocalVolume, repositories: Repositories) -> None:
    """Raise BackupError if the volume's requested backup must wait for missing files to return."""
    status = volume.status.backup
    if status is None or not volume.spec.backup_request.startswith(SCHEDULED):
        return
    now = time.time()
    deadline = (parse_time(status.due_since) if status.due_since else now) + RETURN_SECONDS
    if now < deadline and await is_missing(volume, repositories):
        raise BackupError(
            f"{repositories.files.url} lacks the last backup, so scheduled backups wait until its files "
            f"return, at most until {format_time(deadline)}. Unless you are copying the backups to a new "
            f"disk, run: edgekube backup add {_claim_of(volume)}"
        )


def _claim_of(volume: LocalVolume) -> str:
    return f"{volume.spec.claim_namespace}/{volume.spec.claim_name}"


class LastBackups:
    """Reports the volumes whose last backup has vanished, and those that cannot be checked."""

    def __init__(self, client: Client, destination: DestinationConnection, *, problems: Problems) -> None:
        self._client = client
        self._destination = destination
        self._problems = problems
        self._checking = asyncio.Lock()
        self._missing: dict[str, str] = {}
        """The claim of each volume whose last backup is not at the destination, by the volume's name."""

    async def run(self) -> NoReturn:
        """Notice soon when a missing backup has returned or was replaced. Clear the problems at the end."""
        try:
            while True:
                await asyncio.sleep(RECHECK_SECONDS)
                if self._missing:
                    with suppress(StatusError):  # The server's schedule reports an outage.
                        async with self._destination.open() as repositories:
                            await self._check(repositories, only_missing=True)
        finally:
            self._report_missing({})
            self._problems.update(UNCONFIRMED, ())

    async def check_all(self, repositories: Repositories) -> None:
        """Check every volume. Raise BackupError only if the whole destination is unavailable."""
        failure = await self._check(repositories, only_missing=False)
        self._problems.update(UNCONFIRMED, [Problem(reason=UNCONFIRMED, message=failure)] if failure else ())

    async def _check(self, repositories: Repositories, *, only_missing: bool) -> str:
        """Report the missing backups, and return why a volume could not be checked, or ""."""
        async with self._checking:
            missing = {}
            failure = ""
            for volume in (await self._client.list(LOCAL_VOLUMES)).items:
                name = volume.metadata.name
                has_vanished = name in self._missing  # Only a successful check changes this.
                if has_vanished or not only_missing:
                    try:
                        has_vanished = await is_missing(volume, repositories)
                    except StatusError as error:
                        await repositories.require_prepared()
                        failure = str(error)
                if has_vanished:
                    missing[name] = _claim_of(volume)
            self._report_missing(missing, url=repositories.files.url)
            return failure

    def _report_missing(self, missing: dict[str, str], *, url: str = "") -> None:
        self._missing = missing
        problems = []
        if claims := sorted(missing.values()):
            message = f"{url} lacks the last backup of {shortened(claims)}."
            problems.append(Problem(reason=MISSING, message=message, values={"claim": claims[0]}))
        self._problems.update(MISSING, problems)
