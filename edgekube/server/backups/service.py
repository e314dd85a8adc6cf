"""Connects backups to a server, and loads their components when they are first needed."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

from aiohttp import web

from edgekube.api.edge import backups
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.errors import StatusError
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES, PUSHED_IMAGES
from edgekube.api.scheme import Scheme
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.routes import Audience, Route, json_body, json_response
from edgekube.apiserver.store.base import StoreError
from edgekube.client.control.informer import Informer, Informers
from edgekube.client.typed import Client
from edgekube.config.paths import ServerPaths
from edgekube.lib.aio import race
from edgekube.lib.clock import format_time
from edgekube.lib.problems import Problems
from edgekube.lib.supervisor import Component
from edgekube.server.backups.settings import BackupError, Settings
from edgekube.server.images.replication import Chunk
from edgekube.server.images.service import ImageRegistry
from edgekube.server.snapshots.archive import Snapshots, record_key_export
from edgekube.server.snapshots.folder import local_backups
from edgekube.server.snapshots.scheduled import ScheduledSnapshots

if TYPE_CHECKING:
    from edgekube.server.backups.components import Components

Handler = Callable[[Request], Awaitable[object]]
TRANSFERS = frozenset(
    {backups.CONFIGURATION_PATH, backups.SERVER_BACKUP_PATH, backups.VERIFY_PATH, backups.DELETE_PATH}
)
"""The paths whose work at the destination can take hours. It stops when the user interrupts the command."""


class BackupService:
    """The backups of one server. The caller must run `informers`, and serve `routes` and `serve_node`."""

    def __init__(
        self,
        client: Client,
        informers: Informers,
        *,
        images: ImageRegistry,
        scheme: Scheme,
        snapshots: Snapshots,
        paths: ServerPaths,
        problems: Problems,
    ) -> None:
        self._client = client
        self._informers = informers
        self._images = images
        self._scheme = scheme
        self._snapshots = snapshots
        self._problems = problems
        self._settings = Settings(client, informers)
        self._paths = paths
        self.local = ScheduledSnapshots(
            snapshots, paths, retention=lambda: self._local_settings().retention.last, problems=problems
        )
        self._components: Components | None = None
        self._loaded = asyncio.Event()

    def _load(self) -> "Components":
        if self._components is None:
            from edgekube.server.backups.components import Components  # noqa: PLC0415 - lazy import

            self._components = Components(
                self._client,
                self._settings,
                volumes=self._informers.of(LOCAL_VOLUMES),
                snapshots=self._snapshots,
                images=self._images,
                scheme=self._scheme,
                problems=self._problems,
            )
            self._loaded.set()
        return self._components

    def _configured(self) -> "Components":
        """Return the components. Raise NotFound if backups are off."""
        self._settings.current()
        return self._load()

    async def run(self) -> None:
        """Run rclone whenever it is needed, until canceled."""
        await self._loaded.wait()
        await self._load().destination.run()

    async def take_snapshots(self, has_node: Callable[[], bool]) -> None:
        """Take local snapshots on the schedule of the backups, until canceled."""
        await self._settings.synced.wait()
        while True:
            settings = self._local_settings()
            await race(
                self.local.run(settings.schedule, has_node=has_node),
                self._settings.changed.until_changed(self._local_settings, settings),
            )

    def _local_settings(self) -> backups.BackupConfiguration:
        try:
            return self._settings.stored()
        except BackupError:
            return backups.BackupConfiguration()  # The leader reports the invalid Secret.

    def server_backup_time(self) -> str:
        """Return the time of the server's newest backup at the destination, or "" if it is unknown."""
        return format_time(self._components.server.last_backup) if self._components else ""

    def leader_part(self, informers: Informers) -> Component:
        """Return the work of the leader, which uses the leader's informers."""
        volumes = informers.of(LOCAL_VOLUMES)
        images = informers.of(PUSHED_IMAGES)
        schedules: Callable[[], Awaitable[None]] | None = None

        async def run() -> None:
            nonlocal schedules
            # A restart must not subscribe again.
            schedules = schedules or self._load().schedules(volumes, images)
            await schedules()

        return Component("backup-schedules", run, after=partial(self._wait_until_needed, volumes))

    async def _wait_until_needed(self, volumes: Informer[LocalVolume]) -> None:
        settings = self._settings
        await settings.synced.wait()
        await volumes.synced.wait()
        # If backups have just been turned off, the status of the volumes must still be cleared.
        if not any(volume.status.backup for volume in volumes):
            await settings.changed.until(lambda: bool(settings.encoded()))

    async def serve_node(self, raw: web.BaseRequest, request: Request) -> web.StreamResponse:
        """Serve a request for the subresource `backups` of a LocalVolume."""
        if not self._settings.encoded():
            await self._settings.refresh()
        return await self._configured().gateway.serve(raw, request)

    async def read_image(self, chunk: Chunk) -> bytes:
        """Return a chunk of a pushed image from the destination. Raise StatusError if that fails."""
        async with self._configured().destination.open(check=False) as repositories:
            return await repositories.images.read(chunk)

    def routes(self) -> Sequence[Route]:
        """Return the routes for administrators."""
        handlers: dict[tuple[str, str], Handler] = {
            ("GET", backups.CONFIGURATION_PATH): self._show,
            ("PUT", backups.CONFIGURATION_PATH): self._configure,
            ("GET", backups.IMAGES_PATH): self._list_images,
            ("GET", backups.KEY_PATH): self._show_key,
            ("DELETE", backups.KEY_PATH): lambda _: self._load().administration.revoke_key(),
            ("GET", backups.BACKUPS_PATH): self._list,
            ("GET", backups.SERVER_BACKUP_PATH): lambda _: self._snapshots.take(),
            ("POST", backups.SERVER_BACKUP_PATH): self._back_up_server,
            ("POST", backups.DELETE_SNAPSHOTS_PATH): lambda request: self.local.remove(
                json_body(request, list[str])
            ),
            ("POST", backups.VERIFY_PATH): self._verify,
            ("POST", backups.DELETE_PATH): self._delete,
            ("POST", backups.RECOVER_PATH): self._recover,
        }
        return [
            Route(
                method,
                path,
                handler=partial(self._respond, handler),
                allow=Audience.ADMINISTRATORS,
                is_cancelable=path in TRANSFERS,
            )
            for (method, path), handler in handlers.items()
        ]

    async def _respond(self, handler: Handler, request: Request) -> Response:
        # The key and the local snapshots are needed most when the store has failed.
        with suppress(StatusError):
            await self._settings.refresh()
        try:
            body = await handler(request)
        except (StoreError, OSError) as error:
            raise BackupError(str(error)) from error
        if isinstance(body, bytes):
            # Compression would make a second copy of a snapshot, which is encrypted and does not shrink.
            headers = [("Content-Encoding", "identity")]
            return Response(body=body, content_type="application/octet-stream", headers=headers)
        return json_response(body)

    async def _show(self, _request: Request) -> object:
        return self._settings.stored()

    async def _list_images(self, _request: Request) -> object:
        return sorted(self._components.server.stored_images) if self._components else []

    async def _configure(self, request: Request) -> object:
        return await self._load().administration.configure(request)

    async def _delete(self, request: Request) -> object:
        return await self._configured().administration.delete(request)

    async def _recover(self, request: Request) -> backups.Recovery:
        recovery = json_body(request, backups.RecoveryRequest)
        if recovery.volume:
            return await self._load().recoverer.recover_claim(recovery)
        return await self._load().recoverer.recover_namespace(recovery, await self._list(request))

    async def _show_key(self, _request: Request) -> bytes:
        key = self._snapshots.key()
        await asyncio.to_thread(record_key_export, self._paths, key)
        return f"{key}\n".encode()

    async def _list(self, _request: Request) -> backups.BackupList:
        items = await asyncio.to_thread(local_backups, self._paths)
        try:
            if self._settings.encoded():
                async with self._load().destination.open() as repositories:
                    items += await repositories.backups()
                    return backups.BackupList(
                        items=tuple(items), size_bytes=await repositories.space.total_bytes()
                    )
        except BackupError as error:
            return backups.BackupList(items=tuple(items), error=str(error))
        return backups.BackupList(items=tuple(items))

    async def _verify(self, request: Request) -> backups.Verification:
        if not json_body(request, backups.RepositoryName).volume:
            if damaged := [
                path.name for path, digest in (await self.local.verify()).items() if digest is None
            ]:
                return backups.Verification(error=f"these local snapshots are damaged: {', '.join(damaged)}")
            if not self._settings.encoded():
                return backups.Verification()
        return await self._configured().administration.verify(request)

    async def _back_up_server(self, _request: Request) -> backups.BackupList:
        """Save and upload a snapshot. A full disk must not prevent the upload, nor the reverse."""
        items = []
        errors = []
        try:
            saved = await self.local.save_if_changed()
            items += [each for each in local_backups(self._paths) if each.id == saved.name]
        except (StoreError, OSError) as error:
            await self.local.report_failure(error)
            errors.append(f"cannot save a local snapshot: {error}")
        try:
            if self._settings.encoded():
                items.append(await self._load().administration.back_up_server())
        except BackupError as error:
            errors.append(str(error))
        return backups.BackupList(items=tuple(items), error=". ".join(errors))
