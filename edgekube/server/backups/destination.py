"""Gives access to all repositories at the destination, and stores the server's snapshots in one of them.

The owner keeps only the current backup key, which a CA rotation replaces. The master key of a destination
never changes. If the two differ, the destination holds the master key in encrypted form below `WRAPPED_KEYS`.
Each snapshot is also encrypted with the backup key of its time, so an earlier key cannot open a later one.
After a theft, `key_change` creates a new destination with a new master key in a subdirectory.
"""

import asyncio
import hmac
import json
import re
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import ExitStack, asynccontextmanager, suppress
from typing import TypeVar

from msgspec.structs import replace

from edgekube.api import names
from edgekube.api.edge.backups import SNAPSHOT_MAGIC, Backup, Destination, Retention
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.errors import StatusError
from edgekube.api.resource import Key
from edgekube.apiserver.store.base import StoreError
from edgekube.apiserver.store.encryption import open_file, seal_file
from edgekube.lib.aio import Signal, race
from edgekube.lib.clock import format_time
from edgekube.lib.fair_queue import FairQueue, ReportingQueue
from edgekube.lib.process.on_demand import HelperUnavailable, Offer, OnDemand
from edgekube.server.backups.images import ImageArchive, ImageBackup, LocalImages
from edgekube.server.backups.rclone import Rclone, run_rclone
from edgekube.server.backups.records import EXTRA, Record, parse_records
from edgekube.server.backups.repository import DELETION_SUFFIX, DELETIONS, RECORDS, Repository, ResticFailed
from edgekube.server.backups.settings import BackupError, Settings
from edgekube.server.backups.space import Space
from edgekube.server.snapshots.archive import SMALL_STORE_BYTES, Snapshots, disk_folder

T = TypeVar("T")

IDLE_SECONDS = 30.0
EXCLUSIVE_RESTIC_SECONDS = 120.0
"""The time after which another namespace may start a second restic. A node's request may be waiting."""
WAIT_GRACE_SECONDS = 600.0
SNAPSHOT_FILE = "cluster.snapshot"
WRAPPED_KEYS = "wrapped-keys"
REVOKED = "revoked-keys"
KEY_DIRECTORIES = "key-directories"
"""The directory with one file for each complete subdirectory that `key_change` has created."""
KEY_DIRECTORY = "key-[0-9a-f]{16}"
VERIFIED = "server-verified"
"""The directory with one file, whose name is the Unix time of the last successful verification."""


class Repositories:
    """The repositories at a destination, which the master key `key` opens. All methods raise BackupError."""

    def __init__(self, files: Rclone, key: str) -> None:
        self.files = files
        self._key = key
        self._queue = ReportingQueue(
            FairQueue(limit=2, exclusive_seconds=EXCLUSIVE_RESTIC_SECONDS),
            reason="BackupSlotsBusy",
            grace_seconds=WAIT_GRACE_SECONDS,
        )
        self._earlier_files: dict[tuple[str, str], tuple[str, frozenset[str]]] = {}
        self._known_namespaces: dict[Record, str] = {}
        self._deleting = asyncio.Lock()
        self.server = self.of("")
        self.images = ImageArchive(files, key)
        self.space = Space(files, self._namespaces)

    def of(self, volume: str, *, namespace: str = "") -> Repository:
        """Return the repository of a volume, or that of the server if `volume` is empty."""
        return Repository(self.files, volume, key=self._key, queue=self._queue, namespace=namespace)

    async def prepare(self) -> None:
        """Check that the key fits, or start using an empty destination."""
        try:
            await self.server.check_key()
        except ResticFailed:
            if not await self.server.is_empty():
                raise
            # The server's repository may have been moved away because it was damaged.
            if volume := next((each.volume for each in await self.records() if each.volume), ""):
                await self.of(volume).check_key()
            await self.server.create()
        else:
            await self.server.finish_creation()

    async def require_prepared(self) -> None:
        """Raise an error if the destination is empty, so that backups never fill an unused mount point."""
        if not await self.server.names("keys"):
            raise BackupError(
                f"{self.files.url} holds no backups of edgekube. Check the path, and that its disk is "
                "mounted. With several servers, all must reach the same files. To start new backups there "
                "instead, pass the destination to `edgekube backup configure`"
            )

    async def records(self) -> list[Record]:
        """Return the backups of the server and of all volumes, including deleted ones."""
        return parse_records(await self.files.names(RECORDS))

    async def _namespaces(self) -> dict[str, str]:
        newest = {each.volume: each for each in await self.records() if each.volume}
        known = self._known_namespaces
        self._known_namespaces = {
            each: known.get(each) or (await self.of(volume).describe(each)).claim_namespace
            for volume, each in newest.items()
        }
        return {each.volume: namespace for each, namespace in self._known_namespaces.items()}

    async def backups(self) -> list[Backup]:
        """Return the details of all records. If none can be decrypted, check the key."""
        found = [await self.of(each.volume).describe(each) for each in await self.records()]
        if not any(each.claim_name or each.size_bytes for each in found):
            await self.server.check_key()
        return found

    async def maintain_server(
        self, retention: Retention, images: LocalImages, *, discard: Collection[str] = ()
    ) -> str:
        """Apply `Repository.maintain` to the server's backups and their images."""

        async def backups() -> list[str]:
            return [each.snapshot for each in await self.server.records()]

        damage = await self.images.verify(images) or await self.server.maintain(retention, discard=discard)
        if not damage:
            await self.images.prune(images, backups=backups)
        return damage

    async def delete(self, volume: str) -> None:
        """Delete all backups of a volume."""
        async with self._deleting:
            await self.of(volume).delete()

    async def finish_deletions(self, find_volume: Callable[[Key], Awaitable[LocalVolume | None]]) -> None:
        """Delete the data that interrupted deletions have left without a record.

        A retained volume can return and get new backups, so its data stays for as long as the volume exists.
        A failure is raised only after the other deletions have finished.
        """
        failures = []
        async with self._deleting:
            for marker in sorted(await self.files.names(DELETIONS)):
                volume = marker.removesuffix(DELETION_SUFFIX)
                if volume == marker or names.subdomain(volume):
                    continue  # Another program has created this file.
                try:
                    if not (await find_volume(Key("", volume)) or await self.of(volume).records()):
                        await self.of(volume).delete()
                except BackupError as error:
                    failures.append(error)
        if failures:
            raise failures[0]

    async def forget_verification(self) -> None:
        """Make the verification of the server's backups due."""
        for name in filter(str.isdecimal, await self.files.names(VERIFIED)):
            await self.files.delete(f"{VERIFIED}/{name}")

    async def accepts(self, key: str) -> bool:
        """Return whether a backup key opens this destination."""
        return await master_key(self.files, key) == self._key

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

    async def back_up_server(self, snapshots: Snapshots, *, is_extra: bool = False) -> Record:
        """Upload a new snapshot of the server, and let the current backup key open the destination."""
        server = self.server
        await server.unlock()
        await server.repair_index()
        taken_at = format_time(time.time())
        with ExitStack() as stack:
            try:
                key = snapshots.key()
                archive = await snapshots.take()
                size_bytes = len(archive)
                stdin: bytes | int = archive
                if size_bytes > SMALL_STORE_BYTES:
                    # The upload takes long, and restic needs much memory itself.
                    file = stack.enter_context(tempfile.TemporaryFile(dir=disk_folder()))
                    await asyncio.to_thread(file.write, archive)
                    file.seek(0)
                    stdin = file.fileno()
                del archive
            except (StoreError, OSError) as error:
                raise BackupError(f"the server cannot take a snapshot: {error}") from error
            output = await server.restic(
                "backup", "--json", "--force", "--stdin", f"--stdin-filename={SNAPSHOT_FILE}", stdin=stdin
            )
        # restic 0.14 prints only the start of the ID.
        prefix = json.loads(output.splitlines()[-1])["snapshot_id"]
        snapshot = next((name for name in await server.names("snapshots") if name.startswith(prefix)), prefix)
        record = await server.add_record(
            Backup(id=snapshot, time=taken_at, size_bytes=size_bytes),
            request=EXTRA + snapshot if is_extra else snapshot,
        )
        if not await self.accepts(key):
            name, secret = _wrapping(key)
            await self.files.write(f"{WRAPPED_KEYS}/{name}", seal_file(secret, self._key.encode(), name))
            await self.files.sync()
        return record

    async def back_up_images(self, backup: str, images: LocalImages, *, limit: int) -> ImageBackup:
        """Upload the images of a backup of the server, as far as the size limit of all backups allows."""
        usage = await self.space.measure_images()
        return await self.images.store(backup, images, max_bytes=usage.allowance(limit))

    async def download_snapshot(self, backup: str) -> bytes:
        """Return the snapshot file in the backup of the server that has this full ID."""
        await self.server.check_key()
        try:
            await self.server.repair_index()
            content = await self.server.restic("dump", "--no-lock", backup, f"/{SNAPSHOT_FILE}")
        except ResticFailed as error:
            raise BackupError(f"the backup {backup[:8]} is damaged: {error}. Restore another one") from error
        if not content.startswith(SNAPSHOT_MAGIC):
            raise BackupError(f"the backup {backup[:8]} is not an encrypted snapshot. Restore another one")
        return content


def _wrapping(key: str) -> tuple[str, bytes]:
    """Return the name of a backup key's file in `WRAPPED_KEYS`, and the secret that encrypts it."""
    derived = hmac.digest(key.encode(), b"edgekube wrapped key", "sha512")
    return derived[:8].hex(), derived[32:]


def key_id(key: str) -> str:
    """Return a public name for a backup key."""
    return _wrapping(key)[0]


async def locate(files: Rclone, key: str) -> str:
    """Return the name of the subdirectory that a backup key opens, or "" if there is none."""
    for name in filter(re.compile(KEY_DIRECTORY).fullmatch, sorted(await files.names(KEY_DIRECTORIES))):
        if name == f"key-{key_id(key)}" or await master_key(files, key, directory=f"{name}/") != key:
            return name
    return ""


def subdirectory(destination: Destination, name: str) -> Destination:
    """Return a destination below another one."""
    return replace(destination, url=f"{destination.url.rstrip('/')}/{name}")


async def master_key(files: Rclone, key: str, *, directory: str = "") -> str:
    """Return the master key that a destination holds for a backup key, or else that key itself."""
    name, secret = _wrapping(key)
    if name in await files.names(directory + WRAPPED_KEYS):
        with suppress(StoreError):
            return open_file(secret, await files.read(f"{directory}{WRAPPED_KEYS}/{name}"), name).decode()
    return key


async def use_destination(
    destination: Destination, key: str, *, work: Callable[[Repositories], Awaitable[T]]
) -> T:
    """Open a destination without a running cluster, and return the result of `work`."""
    async with run_rclone(destination) as files:
        if name := await locate(files, key):
            return await use_destination(subdirectory(destination, name), key, work=work)
        repositories = Repositories(files, await master_key(files, key))
        await repositories.require_prepared()
        return await work(repositories)


class DestinationConnection:
    """Runs rclone for the configured destination while it is in use."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        # rclone also fails if the destination is unreachable. Each failed backup reports the cause.
        self._rclone = OnDemand("rclone", self._serve, idle_seconds=IDLE_SECONDS, reports_failures=False)
        self.is_available = True
        """Whether the last attempt to open the destination has succeeded, whatever its purpose was."""
        self.changed = Signal()

    @property
    def max_size_bytes(self) -> int:
        """The configured size limit of all backups."""
        return self._settings.current().max_size_bytes

    @property
    def is_key_revoked(self) -> bool:
        """Whether the owner has reported the configured key as stolen."""
        return bool(self._settings.current().revoked_key)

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
        is_open = False
        try:
            async with self._rclone.use() as repositories:
                if check:
                    await repositories.require_prepared()
                    self._record(is_available=True)
                is_open = True
                yield repositories
        except HelperUnavailable as error:
            self._record(is_available=is_open and self.is_available)
            raise BackupError(str(error)) from error
        except BackupError:
            self._record(is_available=is_open and self.is_available)
            raise

    def _record(self, *, is_available: bool) -> None:
        self.is_available = is_available
        self.changed.notify()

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
