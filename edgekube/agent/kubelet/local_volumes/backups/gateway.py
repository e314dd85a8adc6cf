"""Sends requests to a server's backup gateway, with the node's client certificate."""

import asyncio
import contextlib
import ssl
import time
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass, field
from email.utils import parsedate_to_datetime
from http import HTTPStatus
from urllib.parse import urlsplit

from edgekube.api.edge.backups import PROGRESS_SECONDS, RepositoryAccess, gateway_path
from edgekube.api.types import meta_v1
from edgekube.host.runtime.base import ClusterServers
from edgekube.host.runtime.registry.cluster_servers import client_context
from edgekube.lib.aio import abort
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.net.http1 import ClientConnection, HttpError, Response
from edgekube.lib.net.tcp_keepalive import socket_options
from edgekube.lib.tasks import time_limit

CONNECT_SECONDS = 20.0
SILENCE_SECONDS = 120
"""A server that loses power closes no connection, and the request would delay all backups of this node."""
REQUEST_SECONDS = 900.0
"""The time limit for one request. It is enough for a pack file at 100 kbit/s."""
MAX_PROGRESS_REPORTS = int(REQUEST_SECONDS / PROGRESS_SECONDS)
MAX_MESSAGE_BYTES = 1 << 16


class BackupError(EdgekubeError):
    """A backup or a restore has failed."""


class ServerUnreachable(BackupError):
    """The connection to the server has failed."""


class Refused(BackupError):
    """The server has responded with an error."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class _ObservedProtocol(asyncio.StreamReaderProtocol):
    """Calls a function whenever data arrives, even while no task reads the stream."""

    def __init__(self, reader: asyncio.StreamReader, on_data: Callable[[], None]) -> None:
        super().__init__(reader)
        self._on_data = on_data

    def data_received(self, data: bytes) -> None:
        self._on_data()
        super().data_received(data)


@dataclass(frozen=True, slots=True, kw_only=True)
class Gateway:
    """The repository of one volume on one server."""

    server: str
    volume: str
    tls: ssl.SSLContext | None
    shown_as: str = ""

    @contextlib.asynccontextmanager
    async def request(
        self,
        method: str,
        path: str,
        *,
        headers: Mapping[str, str] | None = None,
        body: bytes | AsyncIterator[bytes] = b"",
        on_progress: Callable[[], None] = lambda: None,
    ) -> AsyncIterator[tuple[Response, ClientConnection]]:
        """Send a request for a path in the repository, and provide the response and its connection.

        Args:
            on_progress: Is called whenever the server sends data, which it also does during a slow upload.

        Raises:
            Refused: The response is an error.
            ServerUnreachable: The connection has failed.
        """
        url = urlsplit(self.server)
        fields = {"Host": url.netloc, "Connection": "close", **(headers or {})}
        loop = asyncio.get_running_loop()
        reader = asyncio.StreamReader()
        try:
            async with time_limit(CONNECT_SECONDS):
                transport, protocol = await loop.create_connection(
                    lambda: _ObservedProtocol(reader, on_progress),
                    url.hostname or "",
                    url.port or 443,
                    ssl=self.tls,
                )
            writer = asyncio.StreamWriter(transport, protocol, reader, loop)
            client = ClientConnection(reader, writer, max_informational=MAX_PROGRESS_REPORTS)
            try:
                for option in socket_options(SILENCE_SECONDS):
                    client.writer.get_extra_info("socket").setsockopt(*option)
                async with time_limit(REQUEST_SECONDS):
                    response = await client.request(
                        method, gateway_path(self.volume) + path, fields, body=body
                    )
                    if response.status >= HTTPStatus.BAD_REQUEST:
                        raise _refusal(response.status, await client.read_body(MAX_MESSAGE_BYTES))
                    yield response, client
            finally:
                abort(client.writer.transport)
        except (OSError, HttpError) as error:
            reason = str(error) or "timed out"
            raise ServerUnreachable(
                f"the node's connection to {self.shown_as or self.server} failed: {reason}"
            ) from error


@dataclass(frozen=True, slots=True, kw_only=True)
class Repository:
    """A repository that a server has opened for this node."""

    gateway: Gateway
    access: RepositoryAccess = field(repr=False)
    clock_offset: float
    """The server's time minus this node's monotonic clock. The node's own date may be wrong."""


async def open_repository(servers: ClusterServers, volume: str, *, purpose: str) -> Repository:
    """Open a volume's repository on the first server that responds.

    Args:
        purpose: OPEN_FOR_BACKUP or OPEN_FOR_RESTORE.

    Raises:
        BackupError: No server has responded, or one has refused the request.
    """
    tls = await asyncio.to_thread(client_context, servers)
    *preferred, last = (
        Gateway(server=url, volume=volume, tls=tls, shown_as=servers.shown_as) for url in servers.urls()
    )
    for gateway in preferred:
        with contextlib.suppress(ServerUnreachable):
            return await _open(gateway, purpose)
    return await _open(last, purpose)


async def _open(gateway: Gateway, purpose: str) -> Repository:
    async with gateway.request("POST", purpose) as (response, client):
        body = await client.read_body(MAX_MESSAGE_BYTES)
    try:
        access = decode_json(body, RepositoryAccess)
        server_time = parsedate_to_datetime(response.headers.get("date", "")).timestamp()
    except (ValueError, OverflowError) as error:
        raise BackupError(
            f"{gateway.shown_as or gateway.server} sent an invalid response: {error}"
        ) from error
    return Repository(gateway=gateway, access=access, clock_offset=server_time - time.monotonic())


def _refusal(status: int, body: bytes) -> Refused:
    with contextlib.suppress(MalformedData):
        if message := decode_json(body, meta_v1.Status).message:
            return Refused(status, message)
    return Refused(status, f"the server's backup gateway responded with the HTTP status {status}")
