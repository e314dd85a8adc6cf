"""
OpenAPI documents of extension API servers, merged into this server's (kube-aggregator's OpenAPI controllers).

Whatever an extension server sends, ours stay whole: what cannot be read is left out, and what was read
last stays while it does not answer.
"""

import asyncio
import gzip
import hashlib
import logging
from dataclasses import dataclass
from typing import Any

import msgspec

from edgekube.api.errors import StatusError
from edgekube.apiserver.aggregation.availability import AvailabilityProber
from edgekube.apiserver.aggregation.extension_server import ExtensionServer
from edgekube.lib.json_types import JsonObject

log = logging.getLogger(__name__)

V3_PATH = "/openapi/v3"
V2_PATH = "/openapi/v2"
COMPRESSION_LEVEL = 6


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenApiDocument:
    """The OpenAPI document of an extension API server; bytes are compressed JSON."""

    path: str
    """`apis/<group>/<version>`."""
    hash: str
    """Another one for every other content."""
    definitions: bytes
    """v2 definitions by name: those of its kinds, and what they refer to."""
    whole: bytes = b""
    """A v3 document, where the extension server has none of its own; else requests go there."""
    tag: str = ""


class InvalidDocument(ValueError):
    """A response that is not an OpenAPI document."""


class OpenApiDownloader:
    """Downloads OpenAPI documents, v3 or else v2."""

    def __init__(self, prober: AvailabilityProber) -> None:
        self._prober = prober

    async def fetch(self, remote: ExtensionServer, known: OpenApiDocument | None) -> OpenApiDocument | None:
        """Return the newest document; `known` when it did not change."""
        try:
            return await self._fetch(remote, known)
        except (OSError, TimeoutError, StatusError, InvalidDocument) as error:
            log.info("APIService %s: OpenAPI: %s", remote.name, error)
            return known

    async def _fetch(self, remote: ExtensionServer, known: OpenApiDocument | None) -> OpenApiDocument | None:
        path = remote.root.lstrip("/")
        got = await self._prober.get(remote, V3_PATH)
        url = _listed(got.body, path) if got.code == 200 else ""
        tag = known.tag if known is not None else ""
        got = await self._prober.get(remote, url or V2_PATH, tag=tag)
        if got.code == 304:
            return known
        if got.code != 200:
            raise InvalidDocument(f"{url or V2_PATH}: HTTP status {got.code}")
        return await asyncio.to_thread(_read, got.body, remote, tag=got.tag, newer=bool(url))


def _listed(body: bytes, path: str) -> str:
    """Return the URL of a group version's document in an index; "" when it is missing, or not below /openapi/v3."""
    try:
        url = msgspec.json.decode(body)["paths"][path]["serverRelativeURL"]
    except (msgspec.DecodeError, KeyError, TypeError):
        return ""
    return url if isinstance(url, str) and url.startswith(f"{V3_PATH}/") else ""


def _read(body: bytes, remote: ExtensionServer, *, tag: str, newer: bool) -> OpenApiDocument:
    """Read a document; raises InvalidDocument."""
    from edgekube.api.openapi import gnostic, v2  # noqa: PLC0415 - only for those who have extension servers

    try:
        tree = msgspec.json.decode(body)
        whole = b""
        if newer:
            found = {name: v2.to_v2(schema) for name, schema in tree["components"]["schemas"].items()}
        else:
            found = tree["definitions"]
        kept = v2.closure(found, remote.group, remote.version)
        # What cannot be written may not come into ours.
        gnostic.encode(
            {"paths": {}, "swagger": "2.0", "info": {"title": "", "version": ""}, "definitions": kept}
        )
        if not newer:
            paths = {
                path: entry
                for path, entry in (tree.get("paths") or {}).items()
                if path == remote.root or path.startswith(f"{remote.root}/")
            }
            whole = _packed(v2.to_v3(kept, paths, remote.name))
    except (msgspec.DecodeError, KeyError, TypeError, ValueError, AttributeError, RecursionError) as error:
        raise InvalidDocument(f"invalid OpenAPI document: {error!r}") from error
    digest = hashlib.sha256(body).hexdigest()[:32].upper()
    return OpenApiDocument(
        path=remote.root.lstrip("/"),
        hash=digest,
        definitions=_packed(kept),
        whole=whole,
        tag=tag,
    )


def _packed(tree: JsonObject) -> bytes:
    return gzip.compress(msgspec.json.encode(tree), COMPRESSION_LEVEL)


def unpacked(data: bytes) -> dict[str, Any]:
    """Return what was packed."""
    found: dict[str, Any] = msgspec.json.decode(gzip.decompress(data))
    return found
