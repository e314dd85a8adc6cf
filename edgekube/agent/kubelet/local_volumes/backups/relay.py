"""Relays restic's requests from its sandbox to the backup gateway.

restic therefore needs neither the node's key nor a correct date for TLS. The relay holds back each new
snapshot file until `commit`, so that even `restic restore latest` never selects inconsistent data. The
protocol is described in the chapter "REST Backend" of restic's reference.
"""

import asyncio
import contextlib
import re
import socket
from http import HTTPStatus

from edgekube.agent.kubelet.local_volumes.backups.gateway import (
    MAX_MESSAGE_BYTES,
    BackupError,
    Gateway,
    Refused,
    ServerUnreachable,
)
from edgekube.lib.net.http1 import HttpError, Request, ServerConnection
from edgekube.lib.tasks import TaskGroup

MAX_REFUSALS = 8
"""The number of error responses after which the work ends. restic itself retries for up to 15 minutes."""
_PATH = re.compile(r"config|(data|index|keys|locks|snapshots)/([0-9a-f]{64})?")
_HEADERS = frozenset({"accept", "content-length", "content-range", "content-type", "range"})
_CLOSE = (("Connection", "close"),)


class Relay:
    """Serves one repository to the runs of restic that make up one backup or restore."""

    def __init__(self, gateway: Gateway) -> None:
        self._gateway = gateway
        self._snapshot = b""
        self._refusals = 0
        self.snapshot_id = ""
        """The ID of the snapshot that is held back."""
        self.error = ""
        """The reason why the last failed request has failed, which restic does not print."""
        self.has_failed = asyncio.Event()
        self.progress = 0
        """A counter that grows while the server receives or sends the repository's files."""

    async def serve(self, listener: socket.socket) -> None:
        """Accept connections until canceled."""
        async with TaskGroup() as group:
            while True:
                accepted, _ = await asyncio.get_running_loop().sock_accept(listener)
                group.create_task(self._serve_connection(accepted))

    async def commit(self) -> str:
        """Upload the snapshot that is held back, and return its ID. Raise BackupError on failure."""
        async with self._gateway.request("POST", f"snapshots/{self.snapshot_id}", body=self._snapshot):
            return self.snapshot_id

    async def _serve_connection(self, accepted: socket.socket) -> None:
        client = ServerConnection(*await asyncio.open_connection(sock=accepted))
        with contextlib.closing(client.writer), contextlib.suppress(OSError, HttpError):
            try:
                await self._handle(client, await client.read_request())
            except ServerUnreachable as error:
                self.error = str(error)
            except Refused as error:
                if error.status != HTTPStatus.NOT_FOUND:
                    self._count_refusal(error)
                await client.respond(error.status, _CLOSE)

    def _count_refusal(self, error: BackupError) -> None:
        self.error = str(error)
        self._refusals += 1
        if self._refusals >= MAX_REFUSALS:
            self.has_failed.set()

    async def _handle(self, client: ServerConnection, request: Request) -> None:
        path = request.target.removeprefix("/")
        folder, _, name = path.partition("/")
        if not _PATH.fullmatch(path):
            await client.respond(HTTPStatus.FORBIDDEN, _CLOSE)
        elif folder == "snapshots" and request.method == "POST":
            self._snapshot = await client.read_body(MAX_MESSAGE_BYTES)
            self.snapshot_id = name
            await client.respond(HTTPStatus.OK, _CLOSE)
        else:
            await self._forward(client, request, path=path)

    async def _forward(self, client: ServerConnection, request: Request, *, path: str) -> None:
        def count_progress() -> None:
            if not path.startswith("locks/"):  # A stalled restic still renews its lock.
                self.progress += 1

        headers = {name: value for name, value in request.headers.items() if name in _HEADERS}
        body = client.body() if request.method == "POST" else b""
        exchange = self._gateway.request(
            request.method, path, headers=headers, body=body, on_progress=count_progress
        )
        async with exchange as (response, server):
            fields = (each for each in response.headers.items() if each[0] in _HEADERS)
            await client.start_response(response.status, (*_CLOSE, *fields))
            async for piece in server.body():
                await client.send(piece)
            await client.end_response()
        if path.startswith("data/"):
            self._refusals = 0
