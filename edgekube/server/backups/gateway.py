"""Serves restic's REST protocol to nodes, below the subresource `backups` of a LocalVolume.

A node can read a repository only while it takes or restores a backup. It can write only while a backup of its
volume is requested, and it can never change or delete a file of an earlier backup.
"""

import asyncio
import hashlib
import re
from collections.abc import AsyncIterator
from typing import NoReturn

import msgspec
from aiohttp import web

from edgekube.api import names
from edgekube.api.edge.backups import (
    OPEN_FOR_BACKUP,
    OPEN_FOR_RESTORE,
    PROGRESS_SECONDS,
    RepositoryAccess,
    is_backup_requested,
)
from edgekube.api.edge.local_volumes import LocalVolume, VolumeBackupStatus, VolumeSource, primary_of
from edgekube.api.errors import BadRequest, Conflict, Expired, Forbidden, StatusError, Timeout
from edgekube.api.resource import Key, key_of
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.request_info import parse_path
from edgekube.apiserver.node.identity import node_of
from edgekube.apiserver.serving.transfers import (
    CHUNK_TIMEOUT_SECONDS,
    TransferSlots,
    send_stream,
)
from edgekube.client.control.object_cache import Lister
from edgekube.client.control.writer import ObjectWriter
from edgekube.lib.aio import Signal, race
from edgekube.lib.net.metered_server import renew_allowance
from edgekube.lib.tasks import time_limit
from edgekube.server.backups.destination import REVOKED, DestinationConnection
from edgekube.server.backups.key_change import PAUSED
from edgekube.server.backups.last_backup import SCHEDULED, refuse_while_missing
from edgekube.server.backups.records import select_record
from edgekube.server.backups.repository import FILE_NAME, FOLDERS
from edgekube.server.backups.settings import BackupError
from edgekube.server.backups.space import MAX_FILE_BYTES
from edgekube.server.backups.volume_schedule import patch_status

READABLE = re.compile(rf"config|(?:{'|'.join(FOLDERS)})(?:/{FILE_NAME.pattern})?")
WRITABLE = re.compile(rf"(data|index|snapshots|locks)/{FILE_NAME.pattern}")
RESPONSE_HEADERS = ("Content-Type", "Content-Length", "Content-Range")
MAX_REQUESTS_PER_NODE = 8
BUSY_REQUESTS = 12
"""While more requests than this are open, only a namespace that has none may start a backup."""


def restore_source(volume: LocalVolume, node: str, *, repository: str) -> VolumeSource | None:
    """Return the volume's source if the node must restore it from the backups of the volume `repository`."""
    source = volume.spec.source
    if source is None or source.type != "Backup" or not _is_primary(volume, node):
        return None
    return source if (source.volume or volume.metadata.name) == repository else None


def _is_primary(volume: LocalVolume, node: str) -> bool:
    primary = primary_of(volume)
    return bool(node) and primary is not None and primary.node == node


def _request_state(volume: LocalVolume | None) -> tuple[bool, str]:
    """Return a value that changes when a volume's backup ends, but not when its request is replaced."""
    status = volume.status.backup if volume else None
    return volume is not None and is_backup_requested(volume), status.request if status else ""


class BackupGateway:
    """Checks the requests of nodes, and passes them to rclone."""

    def __init__(
        self,
        destination: DestinationConnection,
        *,
        volumes: Lister[LocalVolume],
        reader: ObjectWriter[LocalVolume],
    ) -> None:
        self._destination = destination
        self._volumes = volumes
        self._reader = reader
        self._slots = TransferSlots("backups", per_user=MAX_REQUESTS_PER_NODE)
        self._open_requests: list[str] = []
        """The namespace of each open request."""
        self._volume_changed = Signal()
        volumes.subscribe(lambda _old, _new: self._volume_changed.notify())

    async def serve(self, raw: web.BaseRequest, request: Request) -> web.StreamResponse:
        """Serve a request for the subresource `backups`."""
        address = parse_path(request.path)
        assert address is not None
        if names.subdomain(address.name):
            raise BadRequest("the path must contain the name of a volume")
        with self._slots.hold(request.user):
            await self._volumes.synced.wait()
            self._open_requests.append(namespace := self._namespace_of(address.name))
            try:
                return await self._route(raw, request, name=address.name, path=address.rest)
            finally:
                self._open_requests.remove(namespace)

    def _namespace_of(self, name: str) -> str:
        volume = self._volumes.get(Key("", name))
        return volume.spec.claim_namespace if volume else ""

    async def _route(
        self, raw: web.BaseRequest, request: Request, *, name: str, path: str
    ) -> web.StreamResponse:
        node = node_of(request.user)
        method = request.method
        if (method, path) == ("POST", OPEN_FOR_BACKUP):
            return _json_response(await self._open_for_backup(name, node))
        if (method, path) == ("POST", OPEN_FOR_RESTORE):
            return _json_response(await self._open_for_restore(name, node))
        if method in {"GET", "HEAD"} and READABLE.fullmatch(path):
            if not self._sources(name, node):
                await self._require_backup(name, node)
            return await self._download(raw, name=name, path=path)
        if method == "POST" and WRITABLE.fullmatch(path):
            volume = await self._require_backup(name, node)
            # An unfinished upload is visible at the destination, and rclone deletes it when it fails. If it
            # outlasted the backup, a prune could keep it as the only copy of the data of earlier backups.
            await race(
                self._upload(raw, request, volume=volume, path=path), self._raise_when_backup_ends(volume)
            )
        elif method == "DELETE" and WRITABLE.fullmatch(path) and path.startswith("locks/"):
            await self._require_backup(name, node)
            async with self._destination.open(check=False) as repositories:
                await repositories.files.delete(f"{repositories.of(name).path}/{path}", missing_ok=True)
        else:
            raise Forbidden(f"backups are append-only, so a node cannot {method} {path[:100]}")
        return web.Response(headers={"Server": "edgekube"})

    def _sources(self, name: str, node: str) -> set[VolumeSource]:
        return {source for each in self._volumes if (source := restore_source(each, node, repository=name))}

    async def _require_backup(self, name: str, node: str) -> LocalVolume:
        """Return the volume if the node may take a backup of it now, or raise an error."""
        # The cache could miss that another server has started to prune the repository.
        volume = await self._reader.get_live(Key("", name))
        if volume is None or not _is_primary(volume, node):
            raise Forbidden(f"only the primary node of the volume {name} can access its backups")
        if not is_backup_requested(volume):
            raise Expired(f"no backup of the volume {name} is requested")
        if volume.status.backup and volume.status.backup.is_in_maintenance:
            raise Conflict("the server is verifying the earlier backups of this volume")
        if self._destination.is_key_revoked:
            raise Forbidden(PAUSED)
        return volume

    async def _raise_when_backup_ends(self, volume: LocalVolume) -> NoReturn:
        await self._volume_changed.until_changed(
            lambda: _request_state(self._volumes.get(key_of(volume))), _request_state(volume)
        )
        raise Expired(f"the backup of the volume {volume.metadata.name} has ended")

    async def _open_for_backup(self, name: str, node: str) -> RepositoryAccess:
        volume = await self._require_backup(name, node)
        namespace = volume.spec.claim_namespace
        if self._slots.used > BUSY_REQUESTS and self._open_requests.count(namespace) > 1:
            raise Conflict("the server is busy with the backups of other volumes")
        async with self._destination.open() as repositories:
            if await repositories.files.names(REVOKED):
                raise Forbidden(PAUSED)
            if volume.spec.backup_request.startswith(SCHEDULED):
                await refuse_while_missing(volume, repositories, writer=self._reader)
            repository = repositories.of(name, namespace=namespace)
            records = await repository.records()
            await repository.prepare_backup()
            parent = records[-1].snapshot if records else ""
            is_present = parent in await repository.names("snapshots")
            return RepositoryAccess(password=repository.password, backup=parent if is_present else "")

    async def _open_for_restore(self, name: str, node: str) -> RepositoryAccess:
        await self._reader.get_live(Key("", name))
        wanted = {source.backup for source in self._sources(name, node)}
        if not wanted:
            raise Forbidden(f"this node has no volume to restore from the backups of {name}")
        if len(wanted) > 1:
            raise BadRequest(f"a node can restore only one backup of {name} at a time")
        async with self._destination.open() as repositories:
            repository = repositories.of(name, namespace=self._namespace_of(name))
            record = select_record(await repository.records(), wanted.pop(), owner=repository.owner)
            await repository.repair_index()
            return RepositoryAccess(password=repository.password, backup=record.snapshot)

    async def _download(self, raw: web.BaseRequest, *, name: str, path: str) -> web.StreamResponse:
        is_listing = path in FOLDERS
        async with (
            self._destination.open(check=False) as repositories,
            repositories.files.request(
                raw.method,
                f"{repositories.of(name).path}/{path}{'/' if is_listing else ''}",
                headers={"Range": raw.headers["Range"]} if "Range" in raw.headers else None,
                missing_ok=not is_listing,
            ) as reply,
        ):
            headers = {
                header: reply.headers[header] for header in RESPONSE_HEADERS if header in reply.headers
            }
            response = web.StreamResponse(status=reply.status, headers=headers)
            await send_stream(raw, response, body=reply.content)
            return response

    async def _refuse_for_size(self, volume: LocalVolume) -> NoReturn:
        if volume.status.backup and not volume.status.backup.size_limit:
            await patch_status(self._reader, volume, sizeLimit="Reached")
        limit = self._destination.max_size_bytes
        raise Forbidden(f"the volume has used its share of the size limit of {limit / 1e6:.0f} MB")

    async def _upload(
        self, raw: web.BaseRequest, request: Request, *, volume: LocalVolume, path: str
    ) -> None:
        name = volume.metadata.name
        node = node_of(request.user)
        status = volume.status.backup or VolumeBackupStatus()
        attempt = f"{status.recorded_at} {status.request} {volume.spec.backup_request}"
        size = raw.content_length or 0
        if not 0 < size <= MAX_FILE_BYTES:
            raise BadRequest(f"the Content-Length of an upload must be between 1 and {MAX_FILE_BYTES}")
        folder, _, file = path.partition("/")
        refusals: list[Exception] = []

        async def checked_body() -> AsyncIterator[bytes]:
            # rclone discards the file unless it receives the last chunk, which waits for the checks.
            held = request.body
            digest = hashlib.sha256(held)
            try:
                async for chunk in _chunks(raw):
                    yield held
                    held = chunk
                    digest.update(chunk)
                _require_digest(file, digest.hexdigest())
                await self._require_backup(name, node)
            except StatusError as error:
                refusals.append(error)
                raise
            yield held

        # The disk can vanish during a backup, and rclone would then create the directories again.
        async with self._destination.open() as repositories:
            if file in await repositories.earlier_files(name, folder, attempt=attempt):
                raise Forbidden(f"backups are append-only, and {path} already exists")
            limit = self._destination.max_size_bytes
            if not await repositories.space.reserve(
                name, size, namespace=volume.spec.claim_namespace, attempt=attempt, limit=limit
            ):
                await self._refuse_for_size(volume)
            target = f"{repositories.of(name).path}/{path}"
            try:
                async with repositories.files.request(
                    "POST", target, headers={"Content-Length": str(size)}, body=checked_body()
                ):
                    pass
            except BackupError as error:
                # aiohttp reports an error in the body as a failed connection.
                raise (refusals[0] if refusals else error) from None


async def _chunks(raw: web.BaseRequest) -> AsyncIterator[bytes]:
    """Yield the rest of a request's body, and report the progress to the node."""
    loop = asyncio.get_running_loop()
    reported_at = loop.time()
    while chunk := await _receive(raw):
        if loop.time() - reported_at >= PROGRESS_SECONDS and raw.transport is not None:
            raw.transport.write(b"HTTP/1.1 102 Processing\r\n\r\n")
            reported_at = loop.time()
        yield chunk


async def _receive(raw: web.BaseRequest) -> bytes:
    """Return the next chunk of a request's body, or b"" at its end."""
    try:
        async with time_limit(CHUNK_TIMEOUT_SECONDS):
            chunk = await raw.content.readany()
    except TimeoutError as error:
        raise Timeout("the request body did not arrive in time") from error
    renew_allowance(raw)
    return chunk


def _require_digest(name: str, digest: str) -> None:
    if name != digest:
        raise BadRequest("the name of a file must be the SHA-256 digest of its content")


def _json_response(access: RepositoryAccess) -> web.Response:
    return web.Response(
        body=msgspec.json.encode(access), content_type="application/json", headers={"Server": "edgekube"}
    )
