"""Serves the OCI distribution API below the subresource `registry` of a PushedImage.

The path `/apis/edgekube.io/v1/namespaces/NAMESPACE/pushedimages/NAME/registry/` takes the place of
`/v2/REPOSITORY/`. The API server has authenticated, authorized and audited each request. A user has access to
all blobs of the namespace, but a node may read only the parts of the named image.

See https://github.com/opencontainers/distribution-spec/blob/main/spec.md.
"""

import asyncio
import os
import re
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from typing import NamedTuple

import msgspec
from aiohttp import web

from edgekube.api.edge.pushed_images import REGISTRY_SUBRESOURCE, PushedImage, namespace_repository
from edgekube.api.errors import (
    BadRequest,
    Forbidden,
    InternalError,
    NotFound,
    ServiceUnavailable,
    StatusError,
)
from edgekube.api.kinds.edgekube_v1 import PUSHED_IMAGES
from edgekube.api.resource import Key
from edgekube.api.types import core_v1
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.request_info import parse_path
from edgekube.apiserver.base.user import User
from edgekube.apiserver.node.identity import node_of
from edgekube.apiserver.serving.transfers import (
    CHUNK_BYTES,
    CHUNK_TIMEOUT_SECONDS,
    TransferSlots,
    send_stream,
)
from edgekube.client.control.object_cache import Lister
from edgekube.lib.aio import open_in_thread
from edgekube.lib.formats.decoding import MalformedData
from edgekube.lib.oci.manifests import INDEX_TYPE, MANIFEST_TYPE
from edgekube.lib.tasks import time_limit
from edgekube.server.images.deltas import DeltaCache
from edgekube.server.images.process import RegistryProcess
from edgekube.server.images.quota import PushQuota
from edgekube.server.images.storage import ENTRY_BYTES, ImageStorage, MissingContent, references_of

DIGEST = re.compile(r"sha256:[0-9a-f]{64}")
CONTENT_PATH = re.compile(r"(blobs|manifests)/sha256[:-]([0-9a-f]{64})")
"""The path of a blob or a manifest. Nodes write a digest with a hyphen, which makes it a valid tag."""
UPLOAD_PATH = re.compile(r"blobs/uploads/[0-9a-f-]{36}")
DELTA_PATH = re.compile(rf"deltas/({DIGEST.pattern})(?:/({DIGEST.pattern}))?")
"""The path of a list of deltas or of one delta, which `edgekube.host.runtime.registry.deltas` describes."""
REQUEST_HEADERS = ("content-type", "content-range", "range")
RESPONSE_HEADERS = ("Content-Type", "Content-Length", "Content-Range", "Range", "Docker-Content-Digest")
ERROR_CODES = {400: "MANIFEST_INVALID", 403: "DENIED", 404: "BLOB_UNKNOWN", 429: "TOOMANYREQUESTS"}
MAX_REQUESTS_PER_USER = 32


class _Image(NamedTuple):
    """The PushedImage in the path of a request, which need not exist, and the repository of its namespace."""

    key: Key
    repository: str


class RegistryGateway:
    """Checks the requests for pushed images, and passes them to the registry."""

    def __init__(
        self,
        registry: RegistryProcess,
        storage: ImageStorage,
        *,
        images: Lister[PushedImage],
        namespaces: Lister[core_v1.Namespace],
        deltas: DeltaCache,
        quota: PushQuota,
    ) -> None:
        self._quota = quota
        self._deltas = deltas
        self._registry = registry
        self._storage = storage
        self._images = images
        self._namespaces = namespaces
        self._slots = TransferSlots("images", per_user=MAX_REQUESTS_PER_USER)

    async def serve(self, raw: web.BaseRequest, request: Request) -> web.StreamResponse:
        """Serve an authorized request for the subresource `registry`."""
        address = parse_path(request.path)
        assert address is not None
        try:
            if (namespace := self._namespaces.get(Key("", address.namespace))) is None:
                raise NotFound("the path of a pushed image must contain an existing namespace")
            image = _Image(Key(address.namespace, address.name), namespace_repository(namespace))
            with self._slots.hold(request.user):
                return await self._route(raw, request, image=image, path=address.rest)
        except (StatusError, OSError) as error:
            if raw.writer.output_size:
                raise
            if isinstance(error, StatusError):
                return _error_response(error)
            return _error_response(InternalError(f"the server cannot access its pushed images: {error}"))

    async def _route(
        self, raw: web.BaseRequest, request: Request, *, image: _Image, path: str
    ) -> web.StreamResponse:
        method = request.method
        query = {}
        digest = ""
        if method == "GET" and (delta := DELTA_PATH.fullmatch(path)):
            await self._require_readable(request.user, image, delta[1])
            if delta[2]:
                return await self._send_delta(raw, image.repository, layer=delta[1], digest=delta[2])
            bases = DIGEST.findall(request.query.get("from", ""))
            found = await self._deltas.list_deltas(image.repository, delta[1], bases=bases)
            return web.Response(body=msgspec.json.encode(found), content_type="application/json")
        if content := CONTENT_PATH.fullmatch(path):
            digest = f"sha256:{content[2]}"
            path = f"{content[1]}/{digest}"
            if method in {"GET", "HEAD"}:
                await self._prepare_read(request, image, digest=digest)
            elif (method, content[1]) == ("PUT", "manifests"):
                _check_manifest(request)
            else:
                raise _unsupported(request, path)
        elif (method, path) == ("POST", "blobs/uploads"):
            # The query is dropped, because `mount` would link a blob of another namespace.
            path += "/"
        elif method in {"PATCH", "PUT", "DELETE"} and UPLOAD_PATH.fullmatch(path):
            query = {name: request.query.get(name, "") for name in ("_state", "digest")}
            if method == "PUT" and not DIGEST.fullmatch(query["digest"]):
                raise BadRequest("the parameter digest must be sha256: followed by 64 hexadecimal digits")
            digest = query["digest"]
        else:
            raise _unsupported(request, path)
        async with self._writing(request, image, digest=digest):
            return await self._forward(raw, request, image=image, path=path, query=query)

    async def _send_delta(
        self, raw: web.BaseRequest, repository: str, *, layer: str, digest: str
    ) -> web.StreamResponse:
        """Send a delta, or the rest of it if the request has the header `Range: bytes=START-`."""
        path = self._deltas.find(repository, layer, digest=digest)
        if path is None:
            # This error makes the node request the list again. After a 404, it would pull the whole layer.
            raise ServiceUnavailable("this server has not created the delta, or the delta has expired")
        with await open_in_thread(lambda: path.open("rb")) as file:
            size = file.seek(0, os.SEEK_END)
            resumed = re.fullmatch(r"bytes=([0-9]{1,18})-", raw.headers.get("Range", ""))
            start = file.seek(int(resumed[1]) if resumed and int(resumed[1]) < size else 0)
            response = web.StreamResponse(status=206 if start else 200, headers={"Server": "edgekube"})
            response.content_length = size - start
            if start:
                response.headers["Content-Range"] = f"bytes {start}-{size - 1}/{size}"
            await response.prepare(raw)
            while chunk := await asyncio.to_thread(file.read, CHUNK_BYTES):
                async with time_limit(CHUNK_TIMEOUT_SECONDS):
                    await response.write(chunk)
            return response

    async def _prepare_read(self, request: Request, image: _Image, *, digest: str) -> None:
        storage = self._storage
        await self._require_readable(request.user, image, digest)
        is_node = bool(node_of(request.user))
        if request.method == "HEAD" and not is_node:
            # A client that finds a blob does not upload it, so the blob must stay until its push ends.
            await storage.run(storage.protect, image.repository, digest)
        if not await storage.run(storage.has, image.repository, digest):
            raise (
                self._no_copy()
                if is_node
                else NotFound(f"the namespace {image.key.namespace} has no blob {digest}")
            )

    async def _require_readable(self, user: User, image: _Image, digest: str) -> None:
        """Raise an error if the user is a node and the digest is not in the newest or a retained push."""
        if not node_of(user):
            return
        pushed = self._images.get(image.key)
        if pushed is None:
            raise NotFound(f"the pushed image {image.key} does not exist")
        is_incomplete = False
        for index in dict.fromkeys((pushed.spec.digest, *pushed.status.retained_digests)):
            try:
                contents = await self._storage.run(self._storage.contents, image.repository, index)
            except MissingContent:
                is_incomplete = True
                continue
            if digest in {index, *(part.digest for part in contents.manifests + contents.blobs)}:
                return
        if is_incomplete:
            raise self._no_copy()
        raise Forbidden(f"{digest} is not a part of the newest push of {pushed.spec.image} or of a revision")

    def _no_copy(self) -> StatusError:
        self._storage.content_lost.set()
        return ServiceUnavailable(
            "this server has no intact copy of the image. If no other server has one, push the image again"
        )

    @asynccontextmanager
    async def _writing(self, request: Request, image: _Image, *, digest: str) -> AsyncIterator[None]:
        """Reserve the space that a request needs. `digest` names the content that a PUT completes."""
        if request.method in {"GET", "HEAD", "DELETE"}:
            yield
            return
        async with self._quota.reserve(image.repository, len(request.body) + ENTRY_BYTES):
            if request.method == "PUT":
                await self._storage.run(self._storage.protect, image.repository, digest)
            yield

    async def _forward(
        self, raw: web.BaseRequest, request: Request, *, image: _Image, path: str, query: Mapping[str, str]
    ) -> web.StreamResponse:
        prefix = f"/v2/{image.repository}/"
        headers = {name: request.headers[name] for name in REQUEST_HEADERS if name in request.headers}
        headers["Accept"] = f"{INDEX_TYPE}, {MANIFEST_TYPE}"
        async with self._registry.request(
            request.method, prefix + path, query=query, headers=headers, body=request.body
        ) as reply:
            if request.method == "PUT" and path.startswith("manifests/") and reply.ok:
                await asyncio.to_thread(self._storage.sync)
            response = web.StreamResponse(
                status=reply.status,
                headers={name: reply.headers[name] for name in RESPONSE_HEADERS if name in reply.headers},
            )
            if location := reply.headers.get("Location"):
                base = PUSHED_IMAGES.path(*image.key, REGISTRY_SUBRESOURCE)
                response.headers["Location"] = f"{base}/{location.removeprefix(prefix)}"
            await send_stream(raw, response, body=reply.content)
            return response


def _check_manifest(request: Request) -> None:
    try:
        references_of(request.headers.get("content-type", ""), request.body)
    except MalformedData as error:
        raise BadRequest(f"the manifest is invalid: {error}") from error


def _unsupported(request: Request, path: str) -> StatusError:
    return NotFound(f"the registry of pushed images does not serve {request.method} {path[:100]}")


def _error_response(error: StatusError) -> web.Response:
    """Return an error that both Kubernetes clients and registry clients can decode."""
    errors = [{"code": ERROR_CODES.get(error.code, "UNAVAILABLE"), "message": error.message}]
    return web.json_response(
        error.tree() | {"errors": errors}, status=error.code, headers={"Server": "edgekube"}
    )
