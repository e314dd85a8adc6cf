"""Finds the objects of a deleted namespace."""

import asyncio
import math
import tempfile
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path

from edgekube.api.edge import users
from edgekube.api.edge.backups import UNFINISHED_RESTORE, Backup
from edgekube.api.errors import NotFound, Timeout
from edgekube.api.kinds.core_v1 import NAMESPACES, SERVICE_ACCOUNTS
from edgekube.api.resource import Key
from edgekube.apiserver.cache.store_keys import ROOT, path_of
from edgekube.apiserver.store.base import StoreError
from edgekube.apiserver.store.encryption import ValueCipher
from edgekube.apiserver.store.sqlite.backup import read_all
from edgekube.client.typed import Client
from edgekube.lib.clock import parse_time
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.json_types import JsonObject
from edgekube.lib.tasks import time_limit
from edgekube.server.backups.destination import DestinationConnection
from edgekube.server.backups.settings import BackupError
from edgekube.server.controllers.saved_namespaces import UID_LABEL, list_saved, load_saved
from edgekube.server.snapshots.archive import Snapshots, open_snapshot

MIN_READ_SECONDS = 1800.0
SLOWEST_BYTES_PER_SECOND = 1000
"""The rate that extends the time limit of a large backup. restic reports no progress of a download."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Source:
    """The saved state of a namespace."""

    description: str
    objects: Sequence[JsonObject]
    """The Namespace, followed by its objects and by the ServiceAccounts of all users at that time."""
    is_final: bool = False
    """Whether this is the state at the deletion, to which the retained data belongs."""
    warnings: Sequence[str] = ()

    @property
    def uid(self) -> str:
        """The UID of the deleted namespace."""
        return str(self.objects[0]["metadata"]["uid"])


def objects_in(snapshot: bytes, key: str, *, namespace: str) -> list[JsonObject]:
    """Return the value of `Source.objects`, or nothing if a snapshot does not have the whole namespace.

    Raises:
        StoreError, MalformedData: The snapshot is damaged, or has another key.
    """
    content = open_snapshot(snapshot, bytes.fromhex(key))
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "state")
        path.write_bytes(content.state)
        records = read_all(path).records
    selected = [each for each in records if each.key == path_of(NAMESPACES, Key("", namespace))]
    if not selected:
        return []
    selected += (each for each in records if each.key.removeprefix(ROOT).split("/")[2:-1] == [namespace])
    accounts = path_of(SERVICE_ACCOUNTS, Key(users.NAMESPACE, ""))
    selected += (each for each in records if each.key.startswith(accounts))
    cipher = ValueCipher(content.keys)
    objects = [decode_json(cipher.decrypt(each.key, each.value) or b"") for each in selected]
    return [] if "deletionTimestamp" in objects[0]["metadata"] or _is_half_restored(objects) else objects


def _is_half_restored(objects: Sequence[JsonObject]) -> bool:
    return UNFINISHED_RESTORE in objects[0]["metadata"].get("annotations", {})


def _describe(backup: Backup) -> str:
    return f"the server's backup from {backup.time}"


class Sources:
    """Reads saved namespaces, local snapshots and the server's backups."""

    def __init__(self, client: Client, destination: DestinationConnection, *, snapshots: Snapshots) -> None:
        self._client = client
        self._destination = destination
        self._snapshots = snapshots

    async def find(
        self, namespace: str, backups: Sequence[Backup], *, before: float, only: str = ""
    ) -> Source:
        """Return the newest state of a namespace up to a Unix time.

        A namespace that was deleted before its restore had finished is the last choice.
        With `only`, the states with another description are ignored.

        Raises:
            NotFound: There is no such state.
            Timeout: The reading of a backup hangs. An older one is no substitute, because it lacks changes.
        """
        warnings: list[str] = []
        fallbacks: list[Source] = []
        deletions = await list_saved(self._client, namespace)
        # After a later deletion, a backup from the time in between can be newer than a saved state.
        has_returned = any(parse_time(each.creation_timestamp) > before for each in deletions)
        after = -math.inf
        for saved in deletions:
            description = f"its state at the deletion at {saved.creation_timestamp}"
            try:
                if parse_time(saved.creation_timestamp) <= before and only in {"", description}:
                    objects = await load_saved(self._client, saved.labels[UID_LABEL])
                    found = Source(description=description, objects=objects, is_final=True, warnings=warnings)
                    if not _is_half_restored(objects):
                        if not has_returned:
                            return found
                        fallbacks.insert(0, found)
                        after = parse_time(saved.creation_timestamp)
                        break
                    warnings.append(f"{description} is incomplete, because a restore had not finished")
                    fallbacks.append(found)
            except MalformedData as error:
                warnings.append(f"cannot read {description}: {error}")
        candidates = (each for each in backups if not each.volume and after < parse_time(each.time) <= before)
        selected = (each for each in candidates if only in {"", _describe(each)})
        if source := await self._newest_in(namespace, selected, warnings=warnings):
            return source
        if fallbacks:
            return fallbacks[0]
        raise NotFound(
            "\n".join((f'namespace "{namespace}" not found in the cluster or a backup', *warnings))
        )

    async def _newest_in(
        self, namespace: str, backups: Iterable[Backup], *, warnings: list[str]
    ) -> Source | None:
        """Return the newest backup that has the namespace, and add the unreadable ones to `warnings`."""
        for backup in sorted(backups, key=lambda each: each.time)[::-1]:
            description = _describe(backup)
            limit = time_limit(MIN_READ_SECONDS + (backup.size_bytes or 0) / SLOWEST_BYTES_PER_SECOND)
            try:
                async with limit:
                    objects = await self._read(backup, namespace)
                if objects:
                    return Source(description=description, objects=objects, warnings=warnings)
            except (BackupError, StoreError, MalformedData, OSError) as error:
                if limit.expired():
                    raise Timeout(f"reading {description} has timed out") from error
                warnings.append(f"cannot read {description}: {error}")
        return None

    async def _read(self, backup: Backup, namespace: str) -> list[JsonObject]:
        if backup.path:
            snapshot = await asyncio.to_thread(Path(backup.path).read_bytes)
        else:
            async with self._destination.open() as repositories:
                snapshot = await repositories.download_snapshot(backup.id)
        return await asyncio.to_thread(objects_in, snapshot, self._snapshots.key(), namespace=namespace)
