"""Serves the routes that `edgekube backup` uses. `edgekube.api.edge.backups` describes them."""

import asyncio
import time

from msgspec.structs import replace

from edgekube.api import cron, names
from edgekube.api.edge.backups import Backup, BackupConfiguration, RepositoryName, Verification
from edgekube.api.edge.local_volumes import LocalVolume, primary_of
from edgekube.api.errors import BadRequest, Conflict
from edgekube.api.resource import Key
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.routes import json_body
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.backups.destination import DestinationConnection, Repositories, master_key
from edgekube.server.backups.rclone import run_rclone
from edgekube.server.backups.records import select_record
from edgekube.server.backups.repository import RECORDS
from edgekube.server.backups.server_schedule import ServerSchedule
from edgekube.server.backups.settings import BackupError, Settings
from edgekube.server.backups.volume_schedule import damage_fields, patch_status
from edgekube.server.snapshots.archive import Snapshots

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
        schedule: ServerSchedule,
    ) -> None:
        self._settings = settings
        self._destination = destination
        self._volumes = volumes
        self._snapshots = snapshots
        self._schedule = schedule
        self._configuring = asyncio.Lock()

    async def configure(self, request: Request) -> BackupConfiguration:
        """Test a configuration, and save it only if it works."""
        configuration = json_body(request, BackupConfiguration)
        validate(configuration)
        async with self._configuring:
            key = await self._prepare(configuration) if configuration.destination.url else ""
            configuration = replace(configuration, key=key)
            await self._settings.save(configuration)
        return configuration

    async def _prepare(self, configuration: BackupConfiguration) -> str:
        """Test the destination, and return its master key. An empty one gets the current backup key."""
        stored = self._settings.stored()
        async with run_rclone(configuration.destination) as files:
            await files.check_writable()
            is_in_use = stored.destination.url == files.url and await files.names(RECORDS)
            key = configuration.key or (stored.key if is_in_use else self._snapshots.key())
            key = await master_key(files, key)
            await Repositories(files, key).prepare()
        return key

    async def back_up_server(self) -> Backup:
        """Upload a new snapshot of the server. The schedule repeats and reports a failed attempt."""
        try:
            async with self._destination.open() as repositories:
                record = await repositories.back_up_server(self._snapshots)
                self._schedule.retry()
                return await repositories.server.describe(record)
        except BackupError:
            self._schedule.request_backup()
            raise

    async def verify(self, request: Request) -> Verification:
        """Read all data of one repository, and show the result as a problem of its volume or the server."""
        name = _volume_name(request)
        async with self._destination.open() as repositories:
            damage = await repositories.of(name).verify()
            if not name:
                if damage:
                    await repositories.forget_verification()
                self._schedule.retry()
        volume = await self._volumes.get_live(Key("", name)) if name else None
        if volume and volume.status.backup:
            if damage and volume.status.backup.is_in_maintenance:
                raise Conflict(f"the server is deleting old backups of {name}. Try again later")
            await patch_status(self._volumes, volume, **damage_fields(volume, damage))
        return Verification(error=damage)

    async def delete(self, request: Request) -> RepositoryName:
        """Delete all backups of a volume that no longer exists."""
        name = _volume_name(request)
        if not name:
            raise BadRequest("volume is required, because the backups of the server cannot be deleted")
        volume = await self._volumes.get_live(Key("", name))
        if volume and primary_of(volume):
            raise Conflict(f"the volume {name} still exists. Delete its claim first")
        async with self._destination.open() as repositories:
            repository = repositories.of(name)
            select_record(await repository.records(), "", owner=repository.owner)
            await repository.delete()
        return RepositoryName(volume=name)


def _volume_name(request: Request) -> str:
    name = json_body(request, RepositoryName).volume
    if name and names.subdomain(name):
        raise BadRequest("volume must be the name of a PersistentVolume")
    return name
