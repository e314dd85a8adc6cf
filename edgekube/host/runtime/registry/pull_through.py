"""A temporary pull-through registry on the loopback address that makes one image pull resumable.

After an interrupted pull, podman downloads each blob from the start and cannot reuse partial data
(https://github.com/containers/podman/issues/7497). Podman therefore pulls from this registry, which pulls
from the real one and caches blobs on disk as they arrive.

A failed download resumes where it stopped, even in a later pull or after a reboot. Podman does not request
layers that it already has. It stores only the manifests that the agent has written (see `offer`).
"""

import asyncio
import errno
import secrets
from collections.abc import Sequence
from contextlib import aclosing
from pathlib import Path
from typing import Self

import msgspec

from edgekube.host.runtime.base import PullTooLarge, RegistryCredentials
from edgekube.host.runtime.registry.blobs import BlobCache
from edgekube.host.runtime.registry.client import (
    RegistryClient,
    RegistryConnectionError,
    RegistryRefusal,
    basic_authorization,
    failure_of_all,
)
from edgekube.host.runtime.registry.layer_exchange import LayerExchange
from edgekube.lib.aio import cancel_and_wait
from edgekube.lib.errors import EdgekubeError, release_frames
from edgekube.lib.formats.decoding import decode_json, has_more_values
from edgekube.lib.net.http1 import HttpError, Request, ServerConnection
from edgekube.lib.net.servers import start_server
from edgekube.lib.oci.manifests import INDEX_TYPE, MANIFEST_TYPE, Descriptor, Manifest, digest_of
from edgekube.lib.oci.reference import TEMPORARY_REPOSITORY, ImageReference

ROOT = f"/v2/{TEMPORARY_REPOSITORY}/"
MANIFEST_ATTEMPTS = 3
"""The number of consecutive manifest requests that must fail before the pull fails."""
MANIFEST_RETRY_SECONDS = 0.5
"""The delay between manifest requests."""
MANIFEST_DEADLINE_SECONDS = 10.0
"""No manifest request is retried after this time, because an unresponsive registry delays pulls from others.
"""
MAX_MANIFEST_BYTES = 4 << 20
MAX_JSON_VALUES = 50_000
"""The limit for a manifest or a configuration. A decoded value can be 30 times as large as its text."""
DOCKER_MANIFEST_TYPE = "application/vnd.docker.distribution.manifest.v2+json"
MANIFEST_TYPES = (
    INDEX_TYPE,
    MANIFEST_TYPE,
    "application/vnd.docker.distribution.manifest.list.v2+json",
    DOCKER_MANIFEST_TYPE,
)
HEADERS = {"Docker-Distribution-Api-Version": "registry/2.0", "Connection": "close"}
NOT_FOUND = b'{"errors": [{"code": "MANIFEST_UNKNOWN", "message": "manifest unknown"}]}'
"""Without this body, a pull fails if the node's registries.d makes podman search for attached signatures."""


class PullThroughRegistry:
    """A local registry that serves one image's manifests and blobs inside an `async with` block.

    `owner` identifies the repository and credentials of the pull. It keeps cached blobs private to pulls with
    the same values (see BlobCache).
    """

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
        self.credentials = RegistryCredentials("edgekube", secrets.token_hex(16))
        self.connection_error: EdgekubeError | None = None
        """The reason why the registry was unreachable."""
        self.blob_error: EdgekubeError | None = None
        """The first failure to provide a blob. Podman sees only a closed connection."""
        self.failed = asyncio.Event()
        """An event that is set together with `connection_error`, when the pull can no longer succeed."""
        self.names: list[str] = []
        """The temporary image names that `offer` has returned."""
        self._documents: dict[str, bytes] = {}
        self._manifest_type = MANIFEST_TYPE
        self._layers: dict[str, str] = {}
        self._withheld: dict[str, asyncio.Event] = {}
        self._server: asyncio.Server | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    async def __aenter__(self) -> Self:
        """Delete expired image blobs from the cache, and start the local pull-through registry."""
        await asyncio.to_thread(self.blobs.expire)
        self._server = await start_server(self._serve, "127.0.0.1", port=0)
        return self

    async def __aexit__(self, *_: object) -> None:
        """Stop the local pull-through registry, and close all its connections."""
        assert self._server is not None
        self._server.close()
        await cancel_and_wait(*self._tasks)

    @property
    def host(self) -> str:
        """This registry's address and port."""
        assert self._server is not None
        return f"127.0.0.1:{self._server.sockets[0].getsockname()[1]}"

    def offer_without_layers(
        self, name: str, manifest: bytes, configuration: bytes, *, layers: Sequence[Descriptor]
    ) -> asyncio.Event:
        """Serve a registry's own manifest under a tag or digest, but refuse its layers.

        Returns:
            An event that is set when an authenticated client requests one of the layers.
        """
        is_docker = decode_json(manifest, Manifest).media_type == DOCKER_MANIFEST_TYPE
        self._manifest_type = DOCKER_MANIFEST_TYPE if is_docker else MANIFEST_TYPE
        self._documents = {
            f"{ROOT}manifests/{name}": manifest,
            f"{ROOT}blobs/{digest_of(configuration)}": configuration,
        }
        self._layers = {}
        requested = asyncio.Event()
        self._withheld = {f"{ROOT}blobs/{each.digest}": requested for each in layers}
        return requested

    def offer(self, manifest: Manifest, configuration: bytes, *, has_layers: bool) -> str:
        """Serve this image instead of the previous one, and return the name under which podman pulls it."""
        self._manifest_type = MANIFEST_TYPE
        self._withheld = {}
        tag = secrets.token_hex(8)
        self._documents = {
            f"{ROOT}manifests/{tag}": msgspec.json.encode(manifest),
            f"{ROOT}blobs/{manifest.config.digest}": configuration,
        }
        self._layers = {f"{ROOT}blobs/{each.digest}": each.digest for each in manifest.layers if has_layers}
        self.blob_error = None
        self.blobs.record_progress()
        self.names.append(f"{self.host}/{TEMPORARY_REPOSITORY}:{tag}")
        return self.names[-1]

    async def current_digest(self) -> str:
        """Return the digest that the image has in the registry, or "" if a HEAD request does not reveal it.

        Docker Hub does not count HEAD requests against its rate limit.

        Raises:
            RegistryConnectionError: The registry is unreachable or busy.
        """
        name = self._reference.digest or self._reference.tag
        try:
            digest, _ = await self._fetch_manifest("HEAD", f"manifests/{name}")
        except RegistryRefusal:
            return ""
        return self._reference.digest or digest

    async def fetch(self, path: str) -> bytes:
        """Return a manifest or another small document, given its path within the repository.

        Raises:
            RegistryConnectionError: The registry is unreachable or busy.
            RegistryRefusal: No registry returned the document.
        """
        _, body = await self._fetch_manifest("GET", path)
        if has_more_values(body, MAX_JSON_VALUES):
            raise RegistryRefusal(f"the image's manifest has more than {MAX_JSON_VALUES} values")
        self.blobs.add_manifest(self._reference.repository, body)
        return body

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        try:
            connection = ServerConnection(reader, writer)
            await self._handle_request(await connection.read_request(), connection)
            writer.close()
        except (RegistryConnectionError, PullTooLarge) as error:
            self.connection_error = error
            release_frames(error)
            self.failed.set()
        except RegistryRefusal as error:
            self.blob_error = self.blob_error or error
            release_frames(error)
        except (OSError, HttpError) as error:
            # Podman reports the closed connection, or retries with plain HTTP after a TLS handshake.
            if isinstance(error, OSError) and error.errno == errno.ENOSPC:
                self.blob_error = RegistryRefusal(str(error), problem_reason="ImageDiskFull")
        finally:
            self._tasks.discard(task)
            if not writer.is_closing():
                writer.transport.abort()

    async def _handle_request(self, request: Request, connection: ServerConnection) -> None:
        target = request.target
        if request.headers.get("authorization") != basic_authorization(self.credentials):
            await connection.respond(401, HEADERS | {"WWW-Authenticate": 'Basic realm="edgekube"'})
        elif document := self._documents.get(target):
            headers = {"content-type": self._manifest_type, "content-length": str(len(document))}
            await connection.respond(200, HEADERS | headers, document)
        elif target in self._layers and request.method == "GET":
            await connection.start_response(200, HEADERS)
            async with aclosing(self.blobs.read(self._layers[target])) as chunks:
                async for chunk in chunks:
                    await connection.send(chunk)
            await connection.end_response()
        elif target == "/v2/":
            await connection.respond(200, HEADERS)
        else:
            if target in self._withheld:
                self._withheld[target].set()
            body = b"" if request.method == "HEAD" else NOT_FOUND
            await connection.respond(404, HEADERS | {"content-type": "application/json"}, body)

    async def _fetch_manifest(self, method: str, path: str) -> tuple[str, bytes]:
        """Fetch a manifest, retrying after connection errors so that one lost response is not fatal."""
        loop = asyncio.get_running_loop()
        deadline = loop.time() + MANIFEST_DEADLINE_SECONDS
        for _ in range(MANIFEST_ATTEMPTS - 1):
            try:
                return await self._fetch_manifest_once(method, path)
            except RegistryConnectionError:
                if loop.time() >= deadline:
                    raise
            await asyncio.sleep(MANIFEST_RETRY_SECONDS)
        return await self._fetch_manifest_once(method, path)

    async def _fetch_manifest_once(self, method: str, path: str) -> tuple[str, bytes]:
        """Try once to fetch a manifest, from the first registry or mirror that has it.

        Return the digest that the registry claims, and the body.
        """
        errors: list[EdgekubeError] = []
        for upstream in self._upstreams:
            try:
                async with upstream.request(
                    path, {"Accept": ", ".join(MANIFEST_TYPES)}, method=method
                ) as response:
                    body = b"" if method == "HEAD" else await response.read(MAX_MANIFEST_BYTES)
                    return response.headers.get("docker-content-digest", ""), body
            except RegistryConnectionError as error:
                errors.append(error.with_traceback(None))
            except RegistryRefusal as error:
                if method == "HEAD" and error.status == 405:
                    raise  # A GET request to this mirror may succeed, so do not skip it.
                errors.append(error.with_traceback(None))
        raise failure_of_all(errors)
