"""Serves the routes that `edgekube backup` uses. `edgekube.api.edge.backups` describes them."""

import asyncio
import time
from collections.abc import Collection

from msgspec.structs import replace

from edgekube.api import cron, names
from edgekube.api.edge.backups import (
    IN_USE,
    Backup,
    BackupConfiguration,
    RepositoryName,
    Verification,
    is_backup_requested,
)
from edgekube.api.edge.local_volumes import LocalVolume, primary_of
from edgekube.api.errors import BadRequest, Conflict
from edgekube.api.resource import Key, key_of
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.routes import json_body
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.tasks import time_limit
from edgekube.server.backups import key_change
from edgekube.server.backups.destination import (
    DestinationConnection,
    Repositories,
    key_id,
    locate,
    master_key,
    subdirectory,
)
from edgekube.server.backups.images import LocalImages
from edgekube.server.backups.rclone import run_rclone
from edgekube.server.backups.records import select_record
from edgekube.server.backups.repository import RECORDS
from edgekube.server.backups.retention import save_retention
from edgekube.server.backups.server_schedule import ServerSchedule
from edgekube.server.backups.settings import BackupError, Settings
from edgekube.server.backups.volume_schedule import if_unchanged, patch_status
from edgekube.server.snapshots.archive import Snapshots

MAINTENANCE_POLL_SECONDS = 1.0
MAINTENANCE_TIMEOUT_SECONDS = 6 * 3600.0
MIN_KEY_LENGTH = 20
"""A node can read the key files of its repositories, so it could guess a short master key offline."""


def validate(configuration: BackupConfiguration) -> None:
    """Raise BadRequest if the key or a schedule is invalid."""
    key = configuration.key
    if key and (len(key) < MIN_KEY_LENGTH or not key.isprintable() or key != key.strip()):
        raise BadRequest(f"key must be one line of at least {MIN_KEY_LENGTH} characters")
    for name, schedule in (
        ("schedule", configuration.schedule),
        ("verifySchedule", configuration.verify_schedule),
    ):
        try:
            due = cron.parse(schedule).next(time.time())
        except cron.CronError as error:
            raise BadRequest(f'{name} must be a cron schedule such as "0 3 * * *": {error}') from error
        if due is None:
            raise BadRequest(f"{name} names a date that does not exist")


class Administration:
    """Handles the requests of administrators on any server. Each method returns the response's body."""

    def __init__(
        self,
        settings: Settings,
        destination: DestinationConnection,
        *,
        volumes: ObjectWriter[LocalVolume],
        snapshots: Snapshots,
        images: LocalImages,
        schedule: ServerSchedule,
    ) -> None:
        self._settings = settings
        self._destination = destination
        self._volumes = volumes
        self._snapshots = snapshots
        self._images = images
        self._schedule = schedule
        self._configuring = asyncio.Lock()

    async def configure(self, request: Request) -> BackupConfiguration:
        """Test a configuration, and save it only if it works."""
        configuration = json_body(request, BackupConfiguration)
        validate(configuration)
        async with self._configuring:
            if configuration.destination.url:
                configuration = await self._prepare(configuration, may_create=IN_USE not in request.query)
            else:
                configuration = replace(configuration, key="")
            configuration = replace(configuration, revoked_key=self._settings.stored().revoked_key)
            await self._settings.save(configuration)
        self._schedule.retry()  # The same URL may now lead to an empty destination.
        return configuration

    async def revoke_key(self) -> bytes:
        """Pause backups until the backup key has changed. This works without the destination."""
        async with self._configuring:
            await self._settings.save(
                replace(self._settings.stored(), revoked_key=key_id(self._snapshots.key()))
            )
        return b""

    async def _prepare(self, configuration: BackupConfiguration, *, may_create: bool) -> BackupConfiguration:
        """Test the destination, and add its master key. An empty one gets the current backup key."""
        stored = self._settings.stored()
        async with run_rclone(configuration.destination) as files:
            await files.check_writable()
            is_in_use = stored.destination.url == files.url and await files.names(RECORDS)
            key = configuration.key or (stored.key if is_in_use else self._snapshots.key())
            if name := await locate(files, key):
                destination = subdirectory(configuration.destination, name)
                return await self._prepare(
                    replace(configuration, destination=destination), may_create=may_create
                )
            key = await master_key(files, key)
            repositories = Repositories(files, key)
            if may_create:
                await repositories.prepare()
            else:
                await repositories.require_prepared()
                await repositories.server.check_key()
            await save_retention(files, configuration)
        return replace(configuration, key=key)

    async def back_up_server(self) -> Backup:
        """Upload a new snapshot of the server. The schedule repeats and reports a failed attempt."""
        try:
            async with self._destination.open() as repositories:
                if await key_change.is_pending(repositories, self._settings.current()):
                    raise BackupError(key_change.PAUSED)  # noqa: TRY301 - the schedule repeats it
                record = await repositories.back_up_server(self._snapshots)
                self._schedule.retry()
                limit = self._settings.current().max_size_bytes
                images = await repositories.back_up_images(record.snapshot, self._images, limit=limit)
                backup = await repositories.server.describe(record)
        except BackupError:
            self._schedule.request_backup()
            raise
        if images.refusal:
            raise BackupError(images.refusal)
        return backup

    async def verify(self, request: Request) -> Verification:
        """Read all data of one repository, and show the result as a problem of its volume or the server."""
        name = _volume_name(request)
        async with self._destination.open() as repositories:
            damage = await repositories.of(name).verify()
            if not name:
                damage = damage or await repositories.images.verify(self._images)
                if damage:
                    await repositories.forget_verification()
                self._schedule.retry()
        volume = await self._volumes.get_live(Key("", name)) if name else None
        if volume and volume.status.backup:
            if damage and volume.status.backup.is_in_maintenance:
                raise Conflict(f"the server is deleting old backups of {name}. Try again later")
            # At the size limit, the error must stay, so that the server repeats the pruning.
            error = volume.status.backup.maintenance_error if volume.status.backup.size_limit else ""
            await patch_status(self._volumes, volume, damage=damage, maintenanceError=error)
        return Verification(error=damage)

    async def delete(self, request: Request) -> RepositoryName:
        """Delete all backups of a volume that no longer exists, or the selected ones of any repository."""
        name = _volume_name(request)
        try:
            if backups := json_body(request, RepositoryName).backups:
                if damage := await self._discard(name, backups):
                    raise BackupError(f"the old backups are kept, because {damage}")
            else:
                await self._delete_all(name)
        finally:
            self._schedule.retry()  # The schedule also finishes an interrupted deletion.
        return RepositoryName(volume=name)

    async def _discard(self, name: str, backups: Collection[str]) -> str:
        """Delete some backups if all are intact. Return the damage, or ""."""
        if name and (volume := await self._volumes.get_live(Key("", name))):
            return await self._discard_on_leader(volume, backups)
        retention = self._settings.current().retention
        async with self._destination.open() as repositories:
            if name:
                return await repositories.of(name).maintain(retention, discard=backups)
            return await repositories.maintain_server(retention, self._images, discard=backups)

    async def _discard_on_leader(self, volume: LocalVolume, backups: Collection[str]) -> str:
        """Start a maintenance, which keeps the volume's node out of the repository, and wait for its end."""
        status = volume.status.backup
        spec = volume.spec
        if (
            not status
            or status.is_in_maintenance
            or is_backup_requested(volume)
            or spec.source
            or spec.request
        ):
            raise Conflict("a backup, a verification or a restore is in progress. Try again later")
        start = if_unchanged(volume, status={"backup": {"isInMaintenance": True, "discard": backups}})
        await self._volumes.patch(key_of(volume), start, subresource="status")
        try:
            async with time_limit(MAINTENANCE_TIMEOUT_SECONDS):
                while (current := await self._volumes.get_live(key_of(volume))) and current.status.backup:
                    if not current.status.backup.is_in_maintenance:
                        return current.status.backup.maintenance_error or current.status.backup.damage
                    await asyncio.sleep(MAINTENANCE_POLL_SECONDS)
        except TimeoutError as error:
            raise BackupError("the server is still verifying the backups, and prunes them later") from error
        raise Conflict("the volume or the destination was removed in the meantime. Try again")

    async def _delete_all(self, name: str) -> None:
        if not name:
            raise BadRequest("volume is required, because the backups of the server cannot be deleted")
        volume = await self._volumes.get_live(Key("", name))
        if volume and primary_of(volume) and not volume.spec.retention:
            raise Conflict(f"the volume {name} still exists. Delete its claim first")
        async with self._destination.open() as repositories:
            repository = repositories.of(name)
            select_record(await repository.records(), "", owner=repository.owner)
            if volume and volume.status.backup:
                # If the volume returns, it needs a new backup, even after an interrupted deletion.
                await patch_status(
                    self._volumes, volume, id="", time="", recordedAt="", missingSince="", damage=""
                )
            await repositories.delete(name)


def _volume_name(request: Request) -> str:
    name = json_body(request, RepositoryName).volume
    if name and names.subdomain(name):
        raise BadRequest("volume must be the name of a PersistentVolume")
    return name
