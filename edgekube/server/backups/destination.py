"""Gives access to all repositories at the destination, and stores the server's snapshots in one of them."""

import asyncio
import io
import json
import secrets
import tarfile
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from edgekube.api.edge.backups import Backup, Destination
from edgekube.api.errors import StatusError
from edgekube.apiserver.store.base import StoreError
from edgekube.lib.aio import race
from edgekube.lib.process.on_demand import HelperUnavailable, Offer, OnDemand
from edgekube.server.backups.rclone import Rclone, run_rclone
from edgekube.server.backups.records import Record, parse_records, select_record
from edgekube.server.backups.repository import RECORDS, Repository, ResticFailed
from edgekube.server.backups.settings import BackupError, Settings
from edgekube.server.snapshots.archive import Snapshots

IDLE_SECONDS = 30.0
ARCHIVE = "server.tar"
SNAPSHOT_FILE = "cluster.snapshot"
KEY_FILE = "snapshot.key"


class Repositories:
    """The repositories at a destination, which the master key `key` opens. All methods raise BackupError."""

    def __init__(self, files: Rclone, key: str) -> None:
        self.files = files
        self._key = key
        self._restic_slot = asyncio.Lock()
        self._earlier_files: dict[tuple[str, str], tuple[str, frozenset[str]]] = {}
        self.server = self.of("")

    def of(self, volume: str) -> Repository:
        """Return the repository of a volume, or that of the server if `volume` is empty."""
        return Repository(self.files, volume, key=self._key, restic_slot=self._restic_slot)

    async def prepare(self) -> None:
        """Check that the destination is writable and that the key fits, or start using an empty one."""
        probe = f"write-test-{secrets.token_hex(4)}"
        await self.files.write(probe, b"edgekube")
        await self.files.delete(probe)
        try:
            await self.server.check_key()
        except ResticFailed:
            if not await self.server.is_empty():
                raise
            # The server's repository may have been moved away because it was damaged.
            if volume := next((each.volume for each in await self.records() if each.volume), ""):
                await self.of(volume).check_key()
            await self.server.create()

    async def require_prepared(self) -> None:
        """Raise an error if the destination is empty, so that backups never fill an unused mount point."""
        if not await self.server.names("keys"):
            raise BackupError(
                f"{self.files.url} holds no backups of edgekube. Check the path, and that its disk is "
                "mounted. With several servers, all must reach the same files"
            )

    async def records(self) -> list[Record]:
        """Return the backups of the server and of all volumes, including deleted ones."""
        return parse_records(await self.files.names(RECORDS))

    async def earlier_files(self, volume: str, folder: str, *, attempt: str) -> frozenset[str]:
        """Return the files in a repository's folder that a node must not replace.

        They include all files that existed at the first call with this value of `attempt`.
        """
        if folder == "index":
            # The server itself can write a new index during an attempt, and delete the earlier one.
            return await self.of(volume).names(folder)
        cached = self._earlier_files.get((volume, folder))
        if cached is None or cached[0] != attempt:
            cached = (attempt, await self.of(volume).names(folder))
            self._earlier_files[volume, folder] = cached
        return cached[1]

    async def back_up_server(self, snapshots: Snapshots) -> Record:
        """Upload a new snapshot of the server together with the snapshot key."""
        server = self.server
        await server.unlock()
        await server.repair_index()
        try:
            archive = _pack({SNAPSHOT_FILE: await snapshots.take(), KEY_FILE: snapshots.export_key()})
        except (StoreError, OSError) as error:
            raise BackupError(f"the server cannot take a snapshot: {error}") from error
        output = await server.restic(
            "backup", "--json", "--force", "--stdin", f"--stdin-filename={ARCHIVE}", stdin=archive
        )
        # restic 0.14 prints only the start of the ID.
        prefix = json.loads(output.splitlines()[-1])["snapshot_id"]
        snapshot = next((name for name in await server.names("snapshots") if name.startswith(prefix)), prefix)
        return await server.add_record(
            Backup(id=snapshot, time="", size_bytes=len(archive)), request=snapshot
        )


async def list_server_backups(destination: Destination, key: str) -> list[Record]:
    """Return the backups of the server, without a running cluster."""
    async with run_rclone(destination) as files:
        repositories = Repositories(files, key)
        await repositories.require_prepared()
        return await repositories.server.records()


async def download_server_backup(
    destination: Destination, key: str, *, backup: str
) -> tuple[Record, dict[str, bytes]]:
    """Return a backup of the server, and the content of its `SNAPSHOT_FILE` and `KEY_FILE`.

    `backup` is a prefix of its ID, or "" for the newest one.
    """
    async with run_rclone(destination) as files:
        repositories = Repositories(files, key)
        await repositories.require_prepared()
        server = repositories.server
        record = select_record(await server.records(), backup, owner=server.owner)
        await server.check_key()
        try:
            await server.repair_index()
            content = await server.restic("dump", "--no-lock", record.snapshot, f"/{ARCHIVE}")
        except ResticFailed as error:
            raise BackupError(
                f"the backup {record.snapshot[:8]} is damaged: {error}. "
                "Select another one with --list and --backup"
            ) from error
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        members = {name: archive.extractfile(name) for name in (SNAPSHOT_FILE, KEY_FILE)}
        return record, {name: file.read() for name, file in members.items() if file}


def _pack(files: dict[str, bytes]) -> bytes:
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w") as archive:
        for name, content in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(content)
            member.mode = 0o600
            archive.addfile(member, io.BytesIO(content))
    return output.getvalue()


class DestinationConnection:
    """Runs rclone for the configured destination while it is in use."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        # rclone also fails if the destination is unreachable. Each failed backup reports the cause.
        self._rclone = OnDemand("rclone", self._serve, idle_seconds=IDLE_SECONDS, reports_failures=False)

    async def run(self) -> None:
        """Start and stop rclone until canceled."""
        await self._rclone.run()

    @asynccontextmanager
    async def open(self, *, check: bool = True) -> AsyncIterator[Repositories]:
        """Yield the repositories. With `check`, first test that the destination is available.

        Raises:
            NotFound: Backups are off.
            BackupError: The destination is not available.
        """
        self._settings.current()
        try:
            async with self._rclone.use() as repositories:
                if check:
                    await repositories.require_prepared()
                yield repositories
        except HelperUnavailable as error:
            raise BackupError(str(error)) from error

    def _access(self) -> tuple[Destination, str] | None:
        """Return the settings that require a restart. A new schedule must not interrupt a backup."""
        try:
            configuration = self._settings.current()
        except StatusError:
            return None
        return configuration.destination, configuration.key

    async def _serve(self, offer: Offer[Repositories]) -> None:
        access = self._access()
        configuration = self._settings.current()
        async with run_rclone(configuration.destination) as files:
            await race(
                offer(Repositories(files, configuration.key)),
                self._settings.changed.until_changed(self._access, access),
                files.raise_on_exit(),
            )
