"""Serves /openapi/v2 and /openapi/v3. Documents are built on first request and cached in compressed form."""

import asyncio
import gzip
import hashlib
import io
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import NamedTuple
from weakref import WeakValueDictionary

import msgspec

from edgekube.api import openapi
from edgekube.api.openapi.custom import SchemaOf
from edgekube.api.resource import AnyResource
from edgekube.api.schema import Schemas
from edgekube.apiserver.aggregation.openapi import OpenApiDocument, decompress_json
from edgekube.apiserver.base.request import JSON, Request, Response
from edgekube.apiserver.base.request_info import not_served
from edgekube.lib.workers import WorkerThreads

V3_PATH = "/openapi/v3"
V2_PATH = "/openapi/v2"
GNOSTIC = (
    "application/com.github.proto-openapi.spec.v2.v1.0+protobuf",
    "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
)
"""The current and the legacy media type for OpenAPI v2 in protobuf."""
COMPRESSION_LEVEL = 6
IMMUTABLE = ("Cache-Control", "public, immutable, max-age=31536000")
"""The header for documents that are requested by hash, and therefore never change."""


class _Key(NamedTuple):
    """Identifies a document. A new `digest` makes all documents of the same `root` path outdated."""

    root: str
    name: str
    digest: str


class _Body(list[bytes]):
    """The parts of a response body. Unlike `bytes` and `list`, this class supports weak references."""


class OpenApiHandler:
    """Serves the OpenAPI documents for the API resources that the function `resources` returns.

    Clients cache each document under a hash. That hash includes `version`, which is the version of the
    server.
    """

    def __init__(
        self,
        schemas: Schemas,
        resources: Callable[[], Iterable[AnyResource]],
        version: str,
        *,
        schema_of: SchemaOf,
        workers: WorkerThreads,
        others: Callable[[], Sequence[OpenApiDocument]] = tuple,
    ) -> None:
        self._schemas = schemas
        self._workers = workers
        self._extension_documents = others
        """Returns the OpenAPI documents of the extension API servers."""
        self._resources = resources
        self._version = version
        self._schema_of = schema_of
        self._documents: Mapping[_Key, bytes] = {}
        """The compressed documents. Only `_build_once` replaces this mapping, in one thread at a time."""
        self._uncompressed: WeakValueDictionary[bytes, _Body] = WeakValueDictionary()
        """The uncompressed documents that are being sent, by their compressed form."""
        self._decompressing = asyncio.Lock()

    async def page(self, request: Request) -> Response:
        """Return the document for a path under /openapi. Raise NotFound if there is none."""
        path = request.path.rstrip("/")
        if path == V3_PATH:
            tree = openapi.index(self._resources(), self._digest(""))
            tree["paths"] |= {
                other.path: {"serverRelativeURL": f"{V3_PATH}/{other.path}?hash={other.hash}"}
                for other in self._extension_documents()
            }
            return Response(body=msgspec.json.encode(tree))
        if path == V2_PATH:
            return await self._v2_document(request)
        for resource in self._resources():
            if path == f"{V3_PATH}/{openapi.group_path(resource.group, resource.version)}":
                return await self._document(request, resource)
        for other in self._extension_documents():
            if other.converted_v3 and path == f"{V3_PATH}/{other.path}":
                return await self._document_response(
                    request, other.converted_v3, other.hash, immutable=request.query.get("hash") == other.hash
                )
        raise not_served()

    async def _v2_document(self, request: Request) -> Response:
        """Serve the OpenAPI v2 document, in gnostic's protobuf format if requested or else as JSON."""
        protobuf_type = next((kind for kind in GNOSTIC if kind in request.headers.get("accept", "")), "")
        others = tuple(self._extension_documents())
        digest = self._digest(V2_PATH, "\n".join(f"{one.path} {one.hash}" for one in others))
        tag = f'"{digest}"'
        headers = [("ETag", tag), ("Vary", "Accept, Accept-Encoding")]
        if request.headers.get("if-none-match") == tag:
            return Response(code=304, headers=headers)
        build = partial(self._build_v2, others, protobuf=bool(protobuf_type))
        body = await self._compressed(_Key(V2_PATH, protobuf_type, digest), build)
        # Always respond with the current name. The legacy name contains `@`, which is invalid here.
        kind = GNOSTIC[0] if protobuf_type else JSON
        if "gzip" in request.headers.get("accept-encoding", ""):
            return Response(body=body, content_type=kind, headers=[*headers, ("Content-Encoding", "gzip")])
        return Response(body=await self._decompress(body), content_type=kind, headers=headers)

    async def _decompress(self, compressed: bytes) -> _Body:
        """Return an uncompressed document that all unfinished responses share.

        Every user may request these documents, which have several megabytes. With a copy for each response,
        a client that does not read its responses could fill the server's memory.
        """
        async with self._decompressing:
            body = self._uncompressed.get(compressed)
            if body is None:
                body = _Body([await asyncio.to_thread(gzip.decompress, compressed)])
                self._uncompressed[compressed] = body
            return body

    def _build_v2(self, others: Sequence[OpenApiDocument], *, protobuf: bool) -> bytes:
        from edgekube.api.openapi import gnostic, v2  # noqa: PLC0415 - only older clients need v2

        tree = v2.document(self._schemas, self._resources(), self._version, schema_of=self._schema_of)
        tree["definitions"] = v2.merge_definitions(
            tree["definitions"], (decompress_json(other.definitions) for other in others)
        )
        compressed = io.BytesIO()
        with gzip.GzipFile(fileobj=compressed, mode="wb", compresslevel=COMPRESSION_LEVEL) as file:
            file.writelines(gnostic.encode(tree) if protobuf else [msgspec.json.encode(tree)])
        return compressed.getvalue()

    async def _document(self, request: Request, resource: AnyResource) -> Response:
        path = openapi.group_path(resource.group, resource.version)
        immutable = request.query.get("hash") == self._digest("")
        digest = self._digest(path)
        if request.headers.get("if-none-match") == f'"{digest}"':
            return await self._document_response(request, b"", digest, immutable=immutable)
        build = partial(self._build, resource.group, resource.version)
        body = await self._compressed(_Key(V3_PATH, path, self._digest("")), build)
        return await self._document_response(request, body, digest, immutable=immutable)

    async def _compressed(self, key: _Key, build: Callable[[], bytes]) -> bytes:
        # Building is slow on a small board, so use a thread to keep serving requests.
        return self._documents.get(key) or await self._workers.run(
            "openapi", partial(self._build_once, key, build)
        )

    def _build_once(self, key: _Key, build: Callable[[], bytes]) -> bytes:
        """Build and keep a document, even if its client has left. The client's retry then succeeds."""
        if key not in self._documents:
            self._documents = {
                other: document
                for other, document in self._documents.items()
                if other.root != key.root or other.digest == key.digest
            }
            self._documents = {**self._documents, key: build()}
        return self._documents[key]

    def _build(self, group: str, version: str) -> bytes:
        tree = openapi.document(self._schemas, group, version, self._resources(), schema_of=self._schema_of)
        return gzip.compress(msgspec.json.encode(tree), COMPRESSION_LEVEL)

    def _digest(self, path: str, more: str = "") -> str:
        """Return a hash that identifies the contents of an OpenAPI document.

        The hash covers the document's path, the server version and the served resources.
        """
        text = "\n".join(
            f"{r.path()} {r.kind} {r.verbs} {r.subresources} {r.custom.revision if r.custom else ''}"
            for r in self._resources()
        )
        return hashlib.sha256(f"{self._version}\n{path}\n{text}{more}".encode()).hexdigest()[:32].upper()

    async def _document_response(
        self, request: Request, compressed: bytes, digest: str, *, immutable: bool
    ) -> Response:
        """Return a response with an OpenAPI document, or status 304 if the client's copy is current.

        The document is gzipped if the client accepts that.
        """
        tag = f'"{digest}"'
        headers = [("ETag", tag), ("Vary", "Accept, Accept-Encoding")]
        if immutable:
            headers.append(IMMUTABLE)
        if request.headers.get("if-none-match") == tag:
            return Response(code=304, headers=headers)
        if "gzip" in request.headers.get("accept-encoding", ""):
            return Response(body=compressed, headers=[*headers, ("Content-Encoding", "gzip")])
        return Response(body=await self._decompress(compressed), headers=headers)
