"""
A pull-through registry on the loopback address, for one pull: podman pulls from it, it from the real one.

Podman fetches a blob from the start after an interrupted pull, and cannot be forwarded what is there already
(https://github.com/containers/podman/issues/7497). So blobs are cached
on disk as they arrive, and a failed download resumes where it stopped, also by the next pull, also
after a reboot. Layers that podman has, it does not ask for.
"""

import asyncio
import secrets
from collections.abc import Sequence
from contextlib import aclosing
from pathlib import Path
from typing import Self

from edgekube.lib.net.http1 import HttpError, Request, ServerConnection
from edgekube.runtime.base import PullTooLarge, RegistryCredentials
from edgekube.runtime.registry.blobs import BlobCache
from edgekube.runtime.registry.client import (
    RegistryClient,
    RegistryConnectionError,
    RegistryRefusal,
    basic_authorization,
)
from edgekube.runtime.registry.layer_exchange import LayerExchange
from edgekube.runtime.registry.reference import ImageReference

REPOSITORY = "edgekube-pull"
ROOT = f"/v2/{REPOSITORY}/"
MANIFEST_ATTEMPTS = 3
MANIFEST_RETRY = 0.5
"""Requests in a row that must be lost before a pull fails for it, and the seconds between them."""
MANIFEST_PATIENCE = 10.0
"""Seconds after which there is no other request: a registry that is silent so long holds up pulls from others."""
MANIFEST_LIMIT = 4 << 20
HEADERS = {"Docker-Distribution-Api-Version": "registry/2.0", "Connection": "close"}
FORWARDED = ("content-type", "docker-content-digest", "content-length")


class PullThroughRegistry:
    """Serves one image's manifests and blobs while the context is open; `owner`: see BlobCache."""

    def __init__(
        self,
        reference: ImageReference,
        upstreams: Sequence[RegistryClient],
        folder: Path,
        *,
        owner: str,
        exchange: LayerExchange | None = None,
    ) -> None:
        self._reference = reference
        self._upstreams = upstreams
        self.blobs = BlobCache(folder, upstreams, owner=owner, exchange=exchange)
        self.login = RegistryCredentials("edgekube", secrets.token_hex(16))
        self.connection_error = ""
        """Why the registry could not be reached; "" if it was."""
        self.refusals: list[str] = []
        """What the registries said when none of them gave a manifest."""
        self.failed = asyncio.Event()
        """Set with `connection_error`: the pull cannot succeed."""
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        """Listen."""
        await asyncio.to_thread(self.blobs.expire)
        self._server = await asyncio.start_server(self._serve, "127.0.0.1", 0)
        return self

    async def __aexit__(self, *_: object) -> None:
        """Stop; connections end with it."""
        assert self._server is not None
        self._server.close()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    @property
    def name(self) -> str:
        """The image name for podman to pull."""
        assert self._server is not None
        port = self._server.sockets[0].getsockname()[1]
        end = f"@{self._reference.digest}" if self._reference.digest else f":{self._reference.tag}"
        return f"127.0.0.1:{port}/{REPOSITORY}{end}"

    @staticmethod
    def owns_name(name: str) -> bool:
        """Tell whether an image's name was given by this or an earlier pull."""
        return name.startswith("127.0.0.1:") and f"/{REPOSITORY}" in name

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        try:
            connection = ServerConnection(reader, writer)
            await self._answer(await connection.read_request(), connection)
            writer.close()
        except (RegistryConnectionError, PullTooLarge) as error:
            self.connection_error = str(error)
            self.failed.set()
        except (RegistryRefusal, OSError, HttpError):
            pass  # Podman sees the connection end, and reports that; after a TLS handshake it tries plain HTTP.
        finally:
            self._tasks.discard(task)
            if not writer.is_closing():
                writer.transport.abort()

    async def _answer(self, request: Request, connection: ServerConnection) -> None:
        target = request.target
        kind, _, name = target.removeprefix(ROOT).partition("/")
        if request.headers.get("authorization") != basic_authorization(self.login):
            await connection.respond(401, HEADERS | {"WWW-Authenticate": 'Basic realm="edgekube"'})
        elif kind == "manifests" and target.startswith(ROOT):
            status, headers, body = await self._manifest(request, name)
            await connection.respond(status, HEADERS | headers, body)
        elif kind == "blobs" and target.startswith(ROOT) and request.method == "GET":
            await connection.start_response(200, HEADERS)
            async with aclosing(self.blobs.read(name)) as pieces:
                async for piece in pieces:
                    await connection.send(piece)
            await connection.end_response()
        else:
            await connection.respond(200 if target == "/v2/" else 404, HEADERS)

    async def _manifest(self, request: Request, name: str) -> tuple[int, dict[str, str], bytes]:
        """Ask the registries again while the connection alone fails: one lost answer ends no pull."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + MANIFEST_PATIENCE
        for _ in range(MANIFEST_ATTEMPTS - 1):
            try:
                return await self._ask_manifest(request, name)
            except RegistryConnectionError:
                if loop.time() >= deadline:
                    raise
            await asyncio.sleep(MANIFEST_RETRY)
        return await self._ask_manifest(request, name)

    async def _ask_manifest(self, request: Request, name: str) -> tuple[int, dict[str, str], bytes]:
        """Return status, headers and body of a manifest from the first registry that has it."""
        failure = RegistryRefusal("no registry is configured for the image", 404)
        unreachable: RegistryConnectionError | None = None
        accept = {"Accept": request.headers.get("accept", "*/*")}
        refusals = []
        for upstream in self._upstreams:
            try:
                async with upstream.ask(f"manifests/{name}", accept, method=request.method) as reply:
                    headers = {key: reply.headers[key] for key in FORWARDED if key in reply.headers}
                    if request.method == "HEAD":
                        return 200, headers, b""
                    body = await reply.read(MANIFEST_LIMIT)
                    self.blobs.add_manifest(self._reference.repository, body)
                    return 200, headers | {"content-length": str(len(body))}, body
            except RegistryConnectionError as error:
                unreachable = error
            except RegistryRefusal as error:
                failure = error
                refusals.append(str(error))
        if unreachable is not None:
            raise RegistryConnectionError("; ".join((*refusals, str(unreachable)))) from unreachable
        self.refusals = refusals
        return failure.status, {}, b""
