"""Downloads the OpenAPI documents of extension API servers, for merging into this server's.

It follows kube-aggregator's OpenAPI controllers. An extension cannot corrupt this server's documents, because
a document that cannot be parsed is ignored. The last valid document stays in use while the extension is
unavailable.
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
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.json_types import JsonObject

log = logging.getLogger(__name__)

V3_PATH = "/openapi/v3"
V2_PATH = "/openapi/v2"
COMPRESSION_LEVEL = 6
MAX_URL_LENGTH = 2048
"""The limit on the URL of a document, because yarl keeps the last 128 URLs in memory."""


@dataclass(frozen=True, slots=True, kw_only=True)
class OpenApiDocument:
    """The OpenAPI document of an extension API server, held as gzip-compressed JSON."""

    path: str
    """The group version's path, in the form `apis/<group>/<version>`."""
    hash: str
    """A hash of the downloaded content."""
    definitions: bytes
    """The OpenAPI v2 definitions of the group version's kinds and of the types that they refer to, by name.
    """
    converted_v3: bytes = b""
    """An OpenAPI v3 document converted from v2.

    It is empty if the extension serves v3 itself, in which case requests are proxied to it.
    """
    tag: str = ""


class InvalidDocument(ValueError):
    """An extension API server's response is not a valid OpenAPI document."""


class OpenApiDownloader:
    """Downloads an extension API server's OpenAPI v3 document, or else its v2 document."""

    def __init__(self, prober: AvailabilityProber) -> None:
        self._prober = prober

    async def fetch(self, remote: ExtensionServer, known: OpenApiDocument | None) -> OpenApiDocument | None:
        """Download the OpenAPI document of an extension API server.

        `known` is the previously downloaded document, if any. It is returned if the document is unchanged or
        the download fails.
        """
        try:
            return await self._fetch(remote, known)
        except (OSError, TimeoutError, StatusError, InvalidDocument) as error:
            log.info("cannot download the OpenAPI document of APIService %s: %s", remote.name, error)
            return known

    async def _fetch(self, remote: ExtensionServer, known: OpenApiDocument | None) -> OpenApiDocument | None:
        path = remote.root.lstrip("/")
        response = await self._prober.get(remote, V3_PATH)
        url = _document_url(response.body, path) if response.code == 200 else ""
        tag = known.tag if known is not None else ""
        response = await self._prober.get(remote, url or V2_PATH, tag=tag)
        if response.code == 304:
            return known
        if response.code != 200:
            raise InvalidDocument(
                f"GET {url or V2_PATH} on the extension API server returned HTTP status {response.code}"
            )
        return await asyncio.to_thread(
            _parse_document, response.body, remote, tag=response.tag, is_v3=bool(url)
        )


def _document_url(body: bytes, path: str) -> str:
    """Return the URL of a group version's document from an OpenAPI v3 index.

    The result is "" if the index has no such entry, or if the URL is too long or not below /openapi/v3.
    """
    try:
        url = decode_json(body)["paths"][path]["serverRelativeURL"]
    except (MalformedData, KeyError, TypeError):
        return ""
    is_valid = isinstance(url, str) and len(url) <= MAX_URL_LENGTH and url.startswith(f"{V3_PATH}/")
    return url if is_valid else ""


def _parse_document(body: bytes, remote: ExtensionServer, *, tag: str, is_v3: bool) -> OpenApiDocument:
    """Parse an OpenAPI v2 or v3 document. Raise InvalidDocument if it is malformed."""
    from edgekube.api.openapi import gnostic, v2  # noqa: PLC0415 - only needed for extension API servers

    try:
        tree = decode_json(body)
        converted_v3 = b""
        if is_v3:
            found = {name: v2.to_v2(schema) for name, schema in tree["components"]["schemas"].items()}
        else:
            found = tree["definitions"]
        definitions = v2.closure(found, remote.group, remote.version)
        # Check that the definitions can be encoded, so that they cannot break the merged document.
        for name, schema in definitions.items():
            gnostic.encode_definition(name, schema)
        if not is_v3:
            paths = {
                path: entry
                for path, entry in (tree.get("paths") or {}).items()
                if path == remote.root or path.startswith(f"{remote.root}/")
            }
            converted_v3 = _compress_json(v2.to_v3(definitions, paths, remote.name))
    except (KeyError, TypeError, ValueError, AttributeError, RecursionError) as error:
        raise InvalidDocument(f"invalid OpenAPI document: {error!r}") from error
    digest = hashlib.sha256(body).hexdigest()[:32].upper()
    return OpenApiDocument(
        path=remote.root.lstrip("/"),
        hash=digest,
        definitions=_compress_json(definitions),
        converted_v3=converted_v3,
        tag=tag,
    )


def _compress_json(tree: JsonObject) -> bytes:
    return gzip.compress(msgspec.json.encode(tree), COMPRESSION_LEVEL)


def decompress_json(data: bytes) -> dict[str, Any]:
    """Decode gzip-compressed JSON."""
    found: dict[str, Any] = msgspec.json.decode(gzip.decompress(data))
    return found
