"""Connects backups to a server, and loads their components when they are first needed."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from typing import TYPE_CHECKING

from aiohttp import web

from edgekube.api.edge import backups
from edgekube.api.edge.local_volumes import LocalVolume
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.routes import Audience, Route, json_response
from edgekube.client.control.informer import Informer, Informers
from edgekube.client.typed import Client
from edgekube.lib.problems import Problems
from edgekube.lib.supervisor import Component
from edgekube.server.backups.settings import Settings
from edgekube.server.snapshots.archive import Snapshots

if TYPE_CHECKING:
    from edgekube.server.backups.administration import Administration
    from edgekube.server.backups.components import Components

Handler = Callable[[Request], Awaitable[object]]


class BackupService:
    """The backups of one server. The caller must run `informers`, and serve `routes` and `serve_node`."""

    def __init__(
        self, client: Client, informers: Informers, *, snapshots: Snapshots, problems: Problems
    ) -> None:
        self._client = client
        self._informers = informers
        self._snapshots = snapshots
        self._problems = problems
        self._settings = Settings(client, informers)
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

    def leader_part(self, informers: Informers) -> Component:
        """Return the work of the leader, which uses the leader's informers."""
        volumes = informers.of(LOCAL_VOLUMES)
        schedules: Callable[[], Awaitable[None]] | None = None

        async def run() -> None:
            nonlocal schedules
            schedules = schedules or self._load().schedules(volumes)  # A restart must not subscribe again.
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

    def routes(self) -> Sequence[Route]:
        """Return the routes for administrators."""

        def admin() -> "Administration":
            return self._configured().administration

        handlers: dict[tuple[str, str], Handler] = {
            ("GET", backups.CONFIGURATION_PATH): self._show,
            ("PUT", backups.CONFIGURATION_PATH): self._configure,
            ("DELETE", backups.CONFIGURATION_PATH): self._turn_off,
            ("GET", backups.BACKUPS_PATH): lambda _: admin().list_backups(),
            ("POST", backups.SERVER_BACKUP_PATH): lambda _: admin().back_up_server(),
            ("POST", backups.VERIFY_PATH): lambda request: admin().verify(request),
            ("POST", backups.DELETE_PATH): lambda request: admin().delete(request),
        }
        return [
            Route(method, path, handler=partial(self._respond, handler), allow=Audience.ADMINISTRATORS)
            for (method, path), handler in handlers.items()
        ]

    async def _respond(self, handler: Handler, request: Request) -> Response:
        await self._settings.refresh()
        return json_response(await handler(request))

    async def _show(self, _request: Request) -> object:
        return self._settings.current()

    async def _configure(self, request: Request) -> object:
        return await self._load().administration.configure(request)

    async def _turn_off(self, _request: Request) -> object:
        await self._settings.delete()
        return {}
