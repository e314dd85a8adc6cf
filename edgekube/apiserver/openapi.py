"""The /openapi/v2 and /openapi/v3 endpoints: documents built when first requested and kept compressed."""

import asyncio
import gzip
import hashlib
from collections.abc import Callable, Iterable, Sequence
from functools import partial

import msgspec

from edgekube.api import openapi
from edgekube.api.openapi.custom import SchemaOf
from edgekube.api.resource import AnyResource
from edgekube.api.schema import Schemas
from edgekube.apiserver.aggregation.openapi import OpenApiDocument, unpacked
from edgekube.apiserver.base.request import JSON, Request, Response
from edgekube.apiserver.base.request_info import not_served
from edgekube.lib.workers import WorkerThreads

V3_PATH = "/openapi/v3"
V2_PATH = "/openapi/v2"
GNOSTIC = (
    "application/com.github.proto-openapi.spec.v2.v1.0+protobuf",
    "application/com.github.proto-openapi.spec.v2@v1.0+protobuf",
)
"""How clients ask for v2 in protobuf, and how they did."""
COMPRESSION_LEVEL = 6
IMMUTABLE = ("Cache-Control", "public, immutable, max-age=31536000")
"""Cache lifetime of documents requested by hash, which never change."""


class OpenApiHandler:
    """Serves the OpenAPI documents of the rows that `rows` returns; `version` is part of the hash that clients cache by."""

    def __init__(
        self,
        schemas: Schemas,
        rows: Callable[[], Iterable[AnyResource]],
        version: str,
        *,
        schema_of: SchemaOf,
        workers: WorkerThreads,
        others: Callable[[], Sequence[OpenApiDocument]] = tuple,
    ) -> None:
        self._schemas = schemas
        self._workers = workers
        self._others = others
        """What extension servers say of their kinds."""
        self._rows = rows
        self._version = version
        self._schema_of = schema_of
        self._documents: dict[tuple[str, str], bytes] = {}
        self._building = asyncio.Lock()

    async def page(self, request: Request) -> Response:
        """Return the document of a path below /openapi; raises NotFound."""
        path = request.path.rstrip("/")
        if path == V3_PATH:
            tree = openapi.index(self._rows(), self._digest(""))
            tree["paths"] |= {
                other.path: {"serverRelativeURL": f"{V3_PATH}/{other.path}?hash={other.hash}"}
                for other in self._others()
            }
            return Response(body=msgspec.json.encode(tree))
        if path == V2_PATH:
            return await self._older(request)
        for row in self._rows():
            if path == f"{V3_PATH}/{openapi.group_path(row.group, row.version)}":
                return await self._document(request, row)
        for other in self._others():
            if other.whole and path == f"{V3_PATH}/{other.path}":
                return await _sent(
                    request, other.whole, other.hash, for_ever=request.query.get("hash") == other.hash
                )
        raise not_served()

    async def _older(self, request: Request) -> Response:
        """Answer in v2: gnostic's protobuf for those who ask for it, else JSON."""
        wanted = next((kind for kind in GNOSTIC if kind in request.headers.get("accept", "")), "")
        others = tuple(self._others())
        digest = self._digest(V2_PATH, "\n".join(f"{one.path} {one.hash}" for one in others))
        tag = f'"{digest}"'
        headers = [("ETag", tag), ("Vary", "Accept, Accept-Encoding")]
        if request.headers.get("if-none-match") == tag:
            return Response(code=304, headers=headers)
        key = (V2_PATH + wanted, digest)
        async with self._building:
            if key not in self._documents:
                # Of what is served no more nothing is kept.
                for known in [k for k in self._documents if k[0].startswith(V2_PATH) and k[1] != digest]:
                    del self._documents[known]
                self._documents[key] = await self._workers.run(
                    V2_PATH, partial(self._build_older, others, protobuf=bool(wanted))
                )
        # The other name has a sign that media types may not have.
        kind = GNOSTIC[0] if wanted else JSON
        body = self._documents[key]
        if "gzip" in request.headers.get("accept-encoding", ""):
            return Response(body=body, content_type=kind, headers=[*headers, ("Content-Encoding", "gzip")])
        return Response(
            body=await asyncio.to_thread(gzip.decompress, body), content_type=kind, headers=headers
        )

    def _build_older(self, others: Sequence[OpenApiDocument], *, protobuf: bool) -> bytes:
        from edgekube.api.openapi import gnostic, v2  # noqa: PLC0415 - only for older clients

        tree = v2.document(self._schemas, self._rows(), self._version, schema_of=self._schema_of)
        tree["definitions"] = v2.merge_definitions(
            tree["definitions"], (unpacked(other.definitions) for other in others)
        )
        return gzip.compress(
            gnostic.encode(tree) if protobuf else msgspec.json.encode(tree), COMPRESSION_LEVEL
        )

    async def _document(self, request: Request, row: AnyResource) -> Response:
        path = openapi.group_path(row.group, row.version)
        for_ever = request.query.get("hash") == self._digest("")
        digest = self._digest(path)
        if request.headers.get("if-none-match") == f'"{digest}"':
            return await _sent(request, b"", digest, for_ever=for_ever)
        return await _sent(request, await self._compressed(row, path), digest, for_ever=for_ever)

    async def _compressed(self, row: AnyResource, path: str) -> bytes:
        key = (path, self._digest(path))
        async with self._building:
            if key not in self._documents:
                # Of what is served no more nothing is kept.
                for known in [
                    k for k in self._documents if not k[0].startswith(V2_PATH) and k[1] != self._digest(k[0])
                ]:
                    del self._documents[known]
                # Takes a noticeable time on a small board: requests go on meanwhile.
                self._documents[key] = await self._workers.run(
                    V3_PATH, partial(self._build, row.group, row.version)
                )
        return self._documents[key]

    def _build(self, group: str, version: str) -> bytes:
        tree = openapi.document(self._schemas, group, version, self._rows(), schema_of=self._schema_of)
        return gzip.compress(msgspec.json.encode(tree), COMPRESSION_LEVEL)

    def _digest(self, path: str, more: str = "") -> str:
        """Hash what documents are made from: the server's version and the rows served."""
        text = "\n".join(
            f"{r.path()} {r.kind} {r.verbs} {r.subresources} {r.custom.revision if r.custom else ''}"
            for r in self._rows()
        )
        return hashlib.sha256(f"{self._version}\n{path}\n{text}{more}".encode()).hexdigest()[:32].upper()


async def _sent(request: Request, packed: bytes, digest: str, *, for_ever: bool) -> Response:
    """Return a document as the client takes it, or that it has it already."""
    tag = f'"{digest}"'
    headers = [("ETag", tag), ("Vary", "Accept, Accept-Encoding")]
    if for_ever:
        headers.append(IMMUTABLE)
    if request.headers.get("if-none-match") == tag:
        return Response(code=304, headers=headers)
    if "gzip" in request.headers.get("accept-encoding", ""):
        return Response(body=packed, headers=[*headers, ("Content-Encoding", "gzip")])
    return Response(body=await asyncio.to_thread(gzip.decompress, packed), headers=headers)
