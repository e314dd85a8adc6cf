"""Probes extension API servers for their availability and the resources that they serve.

It follows kube-aggregator's availability controller.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from edgekube.api.errors import NotFound, ServiceUnavailable
from edgekube.api.kinds.core_v1 import SERVICES
from edgekube.api.resource import Key
from edgekube.apiserver.aggregation.extension_server import (
    ExtensionServer,
    FrontProxy,
    InvalidCaBundle,
    headers_of,
    tls_context,
)
from edgekube.apiserver.base.user import User
from edgekube.apiserver.dialer.service_dialer import Endpoint, ServiceDialer
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.json_types import JsonObject
from edgekube.lib.net.client_errors import describe_client_error
from edgekube.lib.net.hosts import url_host
from edgekube.lib.tasks import time_limit

if TYPE_CHECKING:
    import aiohttp

PROBE_TIMEOUT_SECONDS = 5.0
"""The time that an extension API server has to return its discovery document."""
PROBE_ATTEMPTS = 3
"""The number of consecutive failed probes that make a server unavailable.

One lost response must not take its whole API offline.
"""
MAX_DOCUMENT_BYTES = 16 << 20
MAX_DISCOVERY_BYTES = 1 << 20
"""The limit on a discovery document is lower, because its entries stay in memory."""
JSON_PUNCTUATION = b'[]{},"'
MAX_PUNCTUATION_COUNT = 500_000
"""The limit on `JSON_PUNCTUATION` in a document. Each character can take about 50 bytes after decoding."""
AGGREGATOR = User("system:kube-aggregator", ("system:masters",))


@dataclass(frozen=True, slots=True)
class Availability:
    """The result of probing an extension API server.

    Attributes:
        reason: The reason for the APIService's Available condition.
        message: The message for that condition.
        resources: The resources that the server serves, or None if the probe failed.
    """

    reason: str
    message: str
    resources: Sequence[JsonObject] | None = None

    @property
    def available(self) -> bool:
        """Whether the extension API server is available, so that requests may be proxied to it."""
        return self.resources is not None

    def condition(self) -> JsonObject:
        """Return the APIService's Available condition, without its time."""
        status = "True" if self.available else "False"
        return {"message": self.message, "reason": self.reason, "status": status, "type": "Available"}


@dataclass(frozen=True, slots=True)
class ExtensionResponse:
    """The HTTP response of an extension API server."""

    code: int
    body: bytes
    tag: str
    """The ETag header, or "" if there is none."""


LOCAL = Availability("Local", "Local APIServices are always available", ())


class AvailabilityProber:
    """Checks whether extension API servers are reachable, and downloads documents from them."""

    def __init__(self, storage: ObjectStorage, dialer: ServiceDialer, proxy: FrontProxy | None) -> None:
        self._storage = storage
        self._dialer = dialer
        self._proxy = proxy

    async def probe(self, remote: ExtensionServer) -> Availability:
        """Check whether an extension API server is available.

        Its Service must exist and have endpoints, and the server must return its discovery document.
        """
        namespace = remote.namespace
        name = remote.service
        port = remote.port
        description = f'service/{name} in "{namespace}"'
        service = await self._storage.find(SERVICES, Key(namespace, name))
        if service is None:
            return Availability("ServiceNotFound", f"{description} is not present")
        if all(port != service_port["port"] for service_port in service["spec"].get("ports") or ()):
            return Availability("ServicePortError", f"{description} is not listening on port {port}")
        try:
            for _ in range(PROBE_ATTEMPTS):
                result = await self._probe_endpoint(remote, await self._dialer.find(namespace, name, port))
                if result.available:
                    break
        except (NotFound, ServiceUnavailable):
            return Availability("MissingEndpoints", f"endpoints for {description} have no addresses")
        return result

    async def _probe_endpoint(self, remote: ExtensionServer, endpoint: Endpoint) -> Availability:
        try:
            response = await self._get(remote, endpoint, path=remote.root, max_bytes=MAX_DISCOVERY_BYTES)
        except (TimeoutError, OSError) as error:
            return _failed(remote, str(error) or "context deadline exceeded")
        if not 200 <= response.code < 300:
            return _failed(remote, f"bad status {response.code}")
        return Availability("Passed", "all checks passed", resources_of(response.body))

    async def get(self, remote: ExtensionServer, path: str, *, tag: str = "") -> ExtensionResponse:
        """Download a document from an extension API server.

        Args:
            remote: The server to send the GET request to.
            path: The URL path of the document.
            tag: The ETag of a cached copy, which is sent as If-None-Match. Use "" if there is none.

        Raises:
            OSError: The connection failed.
            TimeoutError: The server did not respond in time.
            StatusError: The Service does not exist or has no endpoints.
        """
        endpoint = await self._dialer.find(remote.namespace, remote.service, remote.port)
        return await self._get(remote, endpoint, path=path, max_bytes=MAX_DOCUMENT_BYTES, tag=tag)

    async def _get(
        self, remote: ExtensionServer, endpoint: Endpoint, *, path: str, max_bytes: int, tag: str = ""
    ) -> ExtensionResponse:
        import aiohttp  # noqa: PLC0415 - only needed for extension API servers

        from edgekube.lib.net.single_use_connector import SingleUseConnector  # noqa: PLC0415

        headers = [*headers_of(AGGREGATOR), ("Host", remote.host), ("Accept", "application/json")]
        if tag:
            headers.append(("If-None-Match", tag))
        try:
            context = tls_context(remote.bundle, self._proxy, insecure=remote.insecure)
            async with (
                time_limit(PROBE_TIMEOUT_SECONDS),
                self._dialer.endpoint(endpoint) as (host, port),
                aiohttp.ClientSession(connector=SingleUseConnector()) as session,
                session.get(
                    f"https://{url_host(host)}:{port}{path}",
                    headers=headers,
                    ssl=context,
                    server_hostname=remote.host,
                    allow_redirects=False,
                ) as response,
            ):
                return ExtensionResponse(
                    response.status,
                    await _read_limited(response.content, max_bytes),
                    response.headers.get("ETag", ""),
                )
        except (aiohttp.ClientError, InvalidCaBundle) as error:
            raise OSError(describe_client_error(error)) from error


async def _read_limited(content: "aiohttp.StreamReader", max_bytes: int) -> bytes:
    """Read the JSON body of an extension API server's response.

    Returns:
        The body. If it exceeds `max_bytes` or `MAX_PUNCTUATION_COUNT`, the result is empty, and later fails
        to parse as JSON.
    """
    body = bytearray()
    punctuation_count = 0
    async for chunk in content.iter_any():
        body += chunk
        punctuation_count += sum(map(chunk.count, JSON_PUNCTUATION))
        if len(body) > max_bytes or punctuation_count > MAX_PUNCTUATION_COUNT:
            return b""
        await asyncio.sleep(0)  # aiohttp does not suspend while it has unparsed input.
    return bytes(body)


def resources_of(body: bytes) -> Sequence[dict[str, Any]]:
    """Return the entries of an APIResourceList, or no entries if the body is malformed."""
    try:
        tree = decode_json(body)
        entries = [entry for entry in tree["resources"] if entry["name"] and entry["kind"]]
    except (MalformedData, KeyError, TypeError):
        return ()
    return entries


def _failed(remote: ExtensionServer, reason: str) -> Availability:
    url = f"https://{remote.host}:{remote.port}{remote.root}"
    return Availability("FailedDiscoveryCheck", f"failing or missing response from {url}: {reason}")
