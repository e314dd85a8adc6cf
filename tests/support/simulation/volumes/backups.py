"""Connects the agents to the server's real backup schedule and gateway, without restic, rclone and HTTP."""

import os
from contextlib import contextmanager, nullcontext
from typing import NamedTuple

import msgspec
import pytest

from edgekube.agent.kubelet.local_volumes.backups import gateway, transfer
from edgekube.api.edge.backups import OPEN_FOR_BACKUP, RepositoryAccess, at_one_moment, moment_warnings
from edgekube.api.errors import StatusError
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.resource import key_of
from edgekube.client.control.reconcile import Controller
from edgekube.client.control.writer import ObjectWriter
from edgekube.server.backups.gateway import BackupGateway
from edgekube.server.backups.records import parse_records
from edgekube.server.backups.settings import Settings
from edgekube.server.backups.volume_schedule import VolumeSchedule
from tests.support.memory_backups import CONFIGURATION, MemoryDestination
from tests.support.simulation.determinism import START_TIME
from tests.support.simulation.volumes import host
from tests.support.simulation.volumes.ledger import ROWS, parse_rows

BACKUP_SECONDS = 180
SALT_BYTES = 8


class Backups:
    """The destination, which outlasts a restore of the server, and the running server's components."""

    def __init__(self):
        self.destination = MemoryDestination(pytest.MonkeyPatch())

    def new_controller(self, client, informers):
        volumes = informers.of(LOCAL_VOLUMES)
        writer = ObjectWriter(client, volumes)
        connection = self.destination.connection
        self._settings = Settings(client, informers)
        self.gateway = BackupGateway(connection, volumes=volumes, reader=writer)
        schedule = VolumeSchedule(
            volumes,
            writer,
            settings=self._settings,
            destination=connection,
            events=None,
            on_first_backup=lambda: None,
        )
        controller = Controller("volume-backups", schedule)
        controller.wait_for(self._settings._secrets)
        controller.watch(volumes, lambda volume: [key_of(volume)])
        return controller

    async def configure(self):
        await self._settings.save(
            msgspec.structs.replace(CONFIGURATION, schedule=f"@every {BACKUP_SECONDS}s")
        )

    def add(self, volume, data):
        for folder in ("keys", "index"):
            self.destination.add(f"volumes/{volume}/{folder}", folder.encode())
        return self.destination.add(f"volumes/{volume}/snapshots", os.urandom(SALT_BYTES) + data)

    def read(self, volume, backup):
        return self.destination.files[f"volumes/{volume}/snapshots/{backup}"][SALT_BYTES:]

    def newest(self, volume):
        """Return the ID and the rows of a LocalVolume's newest backup, or None if it has none."""
        name = volume.metadata.name
        paths = (each for each in self.destination.files if each.startswith(f"records/volumes/{name}/"))
        if not (records := parse_records(each.rpartition("/")[2] for each in paths)):
            return None
        backup = records[-1].snapshot
        return backup, self.rows(name, backup)

    def rows(self, volume, backup):
        return parse_rows(msgspec.msgpack.decode(self.read(volume, backup)).get(ROWS, b""))

    async def select(self, volumes):
        """Return the backup that the CLI restores for each volume's name, and whether it prints a warning."""
        listed = await self.destination.repositories.backups()
        names = {each.metadata.name for each in volumes}
        newest = {each.volume: each for each in listed if each.volume in names}
        selected = at_one_moment(list(newest.values()), listed)
        return {each.volume: each.id for each in selected}, bool(moment_warnings(selected, listed))


class Repository(NamedTuple):
    node: object
    gateway: gateway.Gateway
    access: RepositoryAccess
    clock_offset: float = START_TIME


def install():
    gateway.open_repository = _open_repository
    transfer.open_restic = lambda repository, directory, **_options: nullcontext(
        _Restic(repository, directory)
    )


@contextmanager
def _request(node):
    if not node.is_reachable:
        raise gateway.ServerUnreachable("the node's connection to the server failed")
    try:
        yield node.cluster.backups
    except StatusError as error:
        raise gateway.Refused(error.code, str(error)) from error


async def _open_repository(node, volume, *, purpose):
    with _request(node) as backups:
        server = backups.gateway
        handler = server._open_for_backup if purpose == OPEN_FOR_BACKUP else server._open_for_restore
        return Repository(
            node, gateway.Gateway(server="", volume=volume, tls=None), await handler(volume, node.name)
        )


class _Restic:
    """Stands for both restic and its relay."""

    def __init__(self, repository, directory):
        self.relay = self
        self._node = repository.node
        self._volume = repository.gateway.volume
        self._directory = directory
        self._data = b""

    async def size_of(self, _backup):
        return 0

    async def run(self, command, backup, *_options):
        await host.transfer_delay()
        with _request(self._node) as backups:
            if command == "backup":
                self._data = host.pack(self._directory)
            else:
                (self._directory / "data").mkdir()
                host.unpack(backups.read(self._volume, backup), self._directory / "data")
        return ""

    async def commit(self):
        with _request(self._node) as backups:
            await backups.gateway._require_backup(self._volume, self._node.name)
            return backups.add(self._volume, self._data)
