"""Creates, verifies and prunes the restic repository of one volume or of the server."""

import asyncio
import dataclasses
import hmac
import re
import time
from collections.abc import Collection
from contextlib import nullcontext, suppress
from typing import NoReturn

import msgspec
from msgspec.structs import replace

from edgekube.api.edge.backups import PACK_SIZE_MIB, Backup, Retention
from edgekube.apiserver.store.base import StoreError
from edgekube.apiserver.store.encryption import open_file, seal_file
from edgekube.lib.aio import race
from edgekube.lib.clock import format_time, parse_time
from edgekube.lib.fair_queue import ReportingQueue
from edgekube.lib.process.expendable import killed_message
from edgekube.lib.process.heavy_jobs import URGENT_WAIT_SECONDS, heavy_job
from edgekube.lib.process.helper_users import BACKUP_USER
from edgekube.lib.process.programs import memory_file, run_program
from edgekube.server.backups.programs import background_command, go_environment
from edgekube.server.backups.rclone import MAX_MESSAGE_LENGTH, Rclone
from edgekube.server.backups.records import Record, parse_records, plan_retention, request_digest
from edgekube.server.backups.retention import longest_retention
from edgekube.server.backups.settings import BackupError

RECORDS = "records"
DELETIONS = "deletions"
"""The directory with a file for each volume whose backups the owner has begun to delete."""
DELETION_SUFFIX = ".deletion"
"""The end of the names in `DELETIONS`, which distinguishes them from the files of other programs."""
FOLDERS = ("snapshots", "index", "data", "locks", "keys")
FILE_NAME = re.compile(r"[0-9a-f]{64}")
MAX_OUTPUT_BYTES = 1 << 16
DESTINATION_CHECK_SECONDS = 10.0
RESTIC_OPTIONS = ("--no-cache", "--quiet", f"--pack-size={PACK_SIZE_MIB}", "--option=rest.connections=2")


class ResticFailed(BackupError):
    """restic has reported an error."""


class Repository:
    """One restic repository and its records. All methods raise BackupError.

    Args:
        files: The files at the destination.
        volume: The name of the volume, or "" for the server.
        key: The master key.
        queue: Limits the restic processes of this server, and thereby their memory.
        namespace: The namespace that causes the work. By default, the repository counts as its own.
    """

    def __init__(
        self, files: Rclone, volume: str, *, key: str, queue: ReportingQueue, namespace: str = ""
    ) -> None:
        self.files = files
        self.path = f"volumes/{volume}" if volume else "server"
        self.owner = f"the volume {volume}" if volume else "the server"
        self._volume = volume
        self._key = key
        self._queue = queue
        self._namespace = namespace

    @property
    def password(self) -> str:
        """The password that opens only this repository.

        The server also uses it, because the master key opens every repository. With the master key, it would
        not notice if the destination replaced its repository with one that a node can decrypt.
        """
        return self._derive_key("password").hex()

    @property
    def location(self) -> str:
        """The address at which restic reaches this repository."""
        return f"rest:{self.files.local_url}/{self.path}/"

    def _derive_key(self, purpose: str) -> bytes:
        return hmac.digest(self._key.encode(), f"edgekube {purpose} {self.path}".encode(), "sha256")

    async def restic(self, *arguments: str, stdin: bytes | int = b"", **variables: str) -> bytes:
        """Run a restic command with additional environment variables, and return its output.

        `stdin` is the input itself, or the descriptor of a file that contains it.
        """
        environment = go_environment(
            RESTIC_REPOSITORY=self.location, RESTIC_PASSWORD=self.password, **variables
        )
        # A node can forge a volume's repository for which restic prints any amount of errors.
        limit = MAX_OUTPUT_BYTES if self._volume else None
        try:
            command = (*background_command("restic", BACKUP_USER), *RESTIC_OPTIONS, *arguments)
            name = f"{self._namespace}/{self._volume}" if self._namespace else self.owner
            async with (
                self._queue.slot(self._namespace or self.owner, name),
                heavy_job(wait_seconds=URGENT_WAIT_SECONDS),
            ):
                with nullcontext(stdin) if isinstance(stdin, int) else memory_file(stdin) as file:
                    running = run_program(
                        *command, stdin=file, cwd="/", env=environment, max_output_bytes=limit
                    )
                    result = await race(running, self._raise_when_unreachable())
        except OSError as error:
            raise BackupError(f"cannot run restic: {error}") from error
        if result.exit_code == 0:
            return result.stdout
        if result.exit_code < 0:
            raise BackupError(killed_message(f"restic {arguments[0]}", "server"))
        await self.names("keys")  # This raises a better error if the destination has become unreachable.
        output = result.stderr.decode(errors="replace").replace(self.files.local_url, self.files.url)
        if "wrong password" in output:
            raise ResticFailed(
                f"the key does not open the backups of {self.owner} at {self.files.url}. Pass the key of "
                "the cluster that wrote them with --key-file"
            )
        raise ResticFailed(f"restic {arguments[0]} failed: {' '.join(output.split())[:MAX_MESSAGE_LENGTH]}")

    async def _raise_when_unreachable(self) -> NoReturn:
        """Check the destination periodically, because restic 0.17 and later retry for 15 minutes."""
        while True:
            await asyncio.sleep(DESTINATION_CHECK_SECONDS)
            await self.names("keys")

    async def check_key(self) -> None:
        """Raise ResticFailed unless the repository exists and belongs to the master key."""
        await self.restic("cat", "config", "--no-lock")

    async def names(self, folder: str) -> frozenset[str]:
        """Return the names of restic's files in one of the `FOLDERS`."""
        return frozenset(filter(FILE_NAME.fullmatch, await self.files.names(f"{self.path}/{folder}")))

    async def is_empty(self) -> bool:
        """Return whether the repository is missing or holds no data."""
        return not (await self.names("snapshots") or await self.names("data"))

    async def create(self) -> None:
        """Create the repository, which must be empty. This replaces the remains of an interrupted attempt."""
        for folder in ("keys", "index", "locks"):
            await self.clear(folder)
        await self.files.delete(f"{self.path}/config", missing_ok=True)
        await self.restic("init")
        await self._add_master_key()

    async def finish_creation(self) -> None:
        """Add the second key if `create` was interrupted after the first one."""
        if len(await self.names("keys")) == 1:
            await self._add_master_key()

    async def _add_master_key(self) -> None:
        """Let an administrator read the repository without edgekube."""
        await self.restic("key", "add", stdin=f"{self._key}\n".encode())
        await self.files.sync()

    async def prepare_backup(self) -> None:
        """Create a volume's repository if necessary, and clean up after an interrupted backup."""
        if await self.is_empty():
            await self.create()
            return
        await self.repair_index()
        if await self.names("locks"):
            await self.unlock()
            # With the packs of the interrupted backup in the index, the node does not upload them again.
            await self.restic("rebuild-index")

    async def clear(self, folder: str) -> None:
        """Delete the files in one of the `FOLDERS`."""
        for name in await self.names(folder):
            await self.files.delete(f"{self.path}/{folder}/{name}")

    async def unlock(self) -> None:
        """Remove the locks of interrupted commands.

        A volume's status admits one writer at a time, so all its locks are stale, whatever time a node wrote
        into them. Any server may write to the server's repository, so restic must decide there.
        """
        if self._volume:
            await self.clear("locks")
        elif await self.names("locks"):
            await self.restic("unlock")

    async def repair_index(self) -> None:
        """Rebuild the index if one of its files is damaged.

        rclone does not write atomically. After a power cut, half an index file would make restic reject every
        backup in the repository.
        """
        for name in await self.names("index"):
            if not await self.files.is_intact(f"{self.path}/index/{name}"):
                await self._rebuild_index()
                return

    async def _rebuild_index(self) -> None:
        await self.unlock()
        await self.restic("rebuild-index", "--read-all-packs")
        await self.files.sync()

    async def records(self) -> list[Record]:
        """Return the backups, oldest first."""
        return parse_records(await self.files.names(f"{RECORDS}/{self.path}"))

    def _record_path(self, record: Record) -> str:
        return f"{RECORDS}/{self.path}/{record.name}"

    async def add_record(self, backup: Backup, *, request: str) -> Record:
        """Record a snapshot as a backup with the current time, unless the request already has a record."""
        digest = request_digest(request)
        records = await self.records()
        if records and records[-1].request == digest:
            return records[-1]
        if backup.id not in await self.names("snapshots"):
            raise BackupError(f"the reported backup of {self.owner} does not exist at {self.files.url}")
        number = records[-1].number + 1 if records else 1
        now = int(time.time())
        record = Record(
            volume=self._volume,
            number=number,
            time=now,
            data_time=max(1, min(int(parse_time(backup.time)), now)),
            request=digest,
            snapshot=backup.id,
        )
        await self._write_record(record, backup)
        return record

    async def _write_record(self, record: Record, backup: Backup) -> None:
        content = seal_file(self._derive_key("record"), msgspec.json.encode(backup), record.name)
        await self.files.sync()
        await self.files.write(self._record_path(record), content)
        await self.files.sync()

    async def copy(self, source: "Repository", record: Record) -> None:
        """Copy a backup from a repository with another key. It keeps its times, but gets another ID."""
        await self.prepare_backup()
        recorded = {each.snapshot for each in await self.records()}
        for interrupted in await self.names("snapshots") - recorded:
            await self.files.delete(f"{self.path}/snapshots/{interrupted}")
        await source.repair_index()
        access = {"RESTIC_FROM_REPOSITORY": source.location, "RESTIC_FROM_PASSWORD": source.password}
        await self.restic("copy", "--no-lock", record.snapshot, stdin=b"", **access)
        if not (snapshot := min(await self.names("snapshots") - recorded, default="")):
            raise ResticFailed(f"the backup {record.snapshot[:8]} of {self.owner} cannot be read")
        backup = replace(await source.describe(record), id=snapshot)
        await self._write_record(dataclasses.replace(record, snapshot=snapshot), backup)

    async def describe(self, record: Record) -> Backup:
        """Return the details of a backup. If its record is damaged, the claim, node and size are missing."""
        backup = Backup(id=record.snapshot, time="")
        sealed = await self.files.read(self._record_path(record))
        with suppress(StoreError):
            content = open_file(self._derive_key("record"), sealed, record.name)
            backup = msgspec.json.decode(content, type=Backup)
        return replace(
            backup,
            time=format_time(record.data_time),
            recorded_at=format_time(record.time) if record.volume else "",
            volume=record.volume,
        )

    async def verify(self) -> str:
        """Read all data, and return a description of the damage, or "" if there is none.

        This first removes half-written snapshots that are not backups, and it repairs the index.
        """
        recorded = {record.snapshot for record in await self.records()}
        snapshots = await self.names("snapshots")
        damaged = f"the backups of {self.owner} at {self.files.url} are damaged"
        if missing := recorded - snapshots:
            return f"{damaged}: the snapshot {min(missing)[:8]} is missing"
        if not snapshots:
            return ""
        for name in snapshots - recorded:
            if not await self.files.is_intact(path := f"{self.path}/snapshots/{name}"):
                await self.files.delete(path)
        try:
            await self._check()
        except ResticFailed as error:
            return f"{damaged}: {error}"
        return ""

    async def _check(self) -> None:
        command = ("check", "--read-data", "--no-lock")
        try:
            await self.restic(*command)
        except ResticFailed as error:
            if "index" not in str(error).lower():
                raise
            await self._rebuild_index()
            await self.restic(*command)

    async def maintain(self, retention: Retention, *, discard: Collection[str] = ()) -> str:
        """Verify the backups, and apply the retention only if all are intact. Return the damage, or "".

        With `discard`, delete the backups with these IDs instead, except for the newest backup.
        """
        if damage := await self.verify():
            return damage
        records = await self.records()
        kept = plan_retention(records, await longest_retention(self.files, retention))
        if discard:
            kept = {*records[-1:], *(each for each in records if each.snapshot not in discard)}
        # A snapshot of the server that has no record may be one that another server is about to record.
        candidates = await self.names("snapshots") if self._volume else {each.snapshot for each in records}
        surplus = candidates - {record.snapshot for record in kept}
        for record in set(records) - kept:
            await self.files.delete(self._record_path(record))
        if kept and surplus:
            for name in surplus:
                await self.files.delete(f"{self.path}/snapshots/{name}")
            await self.delete_unused_data()
        return ""

    async def delete_unused_data(self) -> None:
        """Delete the files that no snapshot needs, which include the uploads of failed backups."""
        await self.unlock()
        # Repacking would delete needed data before the destination has flushed the new copy to its disk.
        await self.restic("prune", "--max-repack-size=0")
        await self.files.sync()

    async def delete(self) -> None:
        """Delete all backups of a volume.

        The records go first, so every listed backup stays intact if this is interrupted. The file in
        `DELETIONS` lets the leader find the data that is then left without a record.
        """
        marker = f"{DELETIONS}/{self._volume}{DELETION_SUFFIX}"
        await self.files.write(marker, b"\n")
        await self.files.sync()
        for record in await self.records():
            await self.files.delete(self._record_path(record))
        await self.files.sync()
        for folder in FOLDERS:
            await self.clear(folder)
        await self.files.delete(f"{self.path}/config", missing_ok=True)
        await self.files.sync()
        await self.files.delete(marker)
