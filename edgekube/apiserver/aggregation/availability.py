"""Availability of extension API servers, and the resources they serve (kube-aggregator's availability controller)."""

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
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
from edgekube.lib.net.hosts import url_host

if TYPE_CHECKING:
    import aiohttp

PROBE_TIMEOUT_SECONDS = 5.0
"""How long an extension server may take to say what it serves."""
PROBE_ATTEMPTS = 3
"""Probes in a row that must fail: one lost answer does not take the whole API away."""
DOCUMENT_LIMIT = 16 << 20
AGGREGATOR = User("system:kube-aggregator", ("system:masters",))


@dataclass(frozen=True, slots=True)
class Availability:
    """The result of a probe: condition Available, and the resources served; None when nobody answered."""

    reason: str
    message: str
    resources: Sequence[JsonObject] | None = None

    @property
    def available(self) -> bool:
        """Whether requests may be proxied there."""
        return self.resources is not None

    def condition(self, old: JsonObject | None, now: str) -> JsonObject:
        """Return the condition Available."""
        status = "True" if self.available else "False"
        since = old["lastTransitionTime"] if old and old["status"] == status else now
        return {
            "lastTransitionTime": since,
            "message": self.message,
            "reason": self.reason,
            "status": status,
            "type": "Available",
        }


@dataclass(frozen=True, slots=True)
class ExtensionResponse:
    """The HTTP response of an extension API server."""

    code: int
    body: bytes
    tag: str


LOCAL = Availability("Local", "Local APIServices are always available", ())


class AvailabilityProber:
    """Probes extension API servers."""

    def __init__(self, storage: ObjectStorage, dialer: ServiceDialer, proxy: FrontProxy | None) -> None:
        self._storage = storage
        self._dialer = dialer
        self._proxy = proxy

    async def probe(self, remote: ExtensionServer) -> Availability:
        """Check the Service, its endpoints, and the discovery document."""
        space = remote.namespace
        name = remote.service
        port = remote.port
        where = f'service/{name} in "{space}"'
        service = await self._storage.find(SERVICES, Key(space, name))
        if service is None:
            return Availability("ServiceNotFound", f"{where} is not present")
        if all(port != one["port"] for one in service["spec"].get("ports") or ()):
            return Availability("ServicePortError", f"{where} is not listening on port {port}")
        try:
            for _ in range(PROBE_ATTEMPTS):
                found = await self._try(remote, await self._dialer.find(space, name, port))
                if found.available:
                    break
        except (NotFound, ServiceUnavailable):
            return Availability("MissingEndpoints", f"endpoints for {where} have no addresses")
        return found

    async def _try(self, remote: ExtensionServer, endpoint: Endpoint) -> Availability:
        try:
            async with asyncio.timeout(PROBE_TIMEOUT_SECONDS), AsyncExitStack() as stack:
                host, number = await stack.enter_async_context(self._dialer.endpoint(endpoint))
                return await self._ask(remote, host, number)
        except (TimeoutError, OSError) as error:
            return _failed(remote, str(error) or "context deadline exceeded")

    async def get(self, remote: ExtensionServer, path: str, *, tag: str = "") -> ExtensionResponse:
        """GET a document, with If-None-Match for a known ETag; raises OSError, TimeoutError, StatusError."""
        import aiohttp  # noqa: PLC0415 - as below

        endpoint = await self._dialer.find(remote.namespace, remote.service, remote.port)
        headers = [*headers_of(AGGREGATOR), ("Host", remote.host), ("Accept", "application/json")]
        if tag:
            headers.append(("If-None-Match", tag))
        try:
            context = tls_context(remote.bundle, self._proxy, insecure=remote.insecure)
            async with (
                asyncio.timeout(PROBE_TIMEOUT_SECONDS),
                self._dialer.endpoint(endpoint) as (host, port),
                aiohttp.ClientSession() as session,
                session.get(
                    f"https://{f'[{host}]' if ':' in host else host}:{port}{path}",
                    headers=headers,
                    ssl=context,
                    server_hostname=remote.host,
                    allow_redirects=False,
                ) as answer,
            ):
                return ExtensionResponse(
                    answer.status, await _body(answer.content), answer.headers.get("ETag", "")
                )
        except (aiohttp.ClientError, InvalidCaBundle) as error:
            raise OSError(str(error) or type(error).__name__) from error

    async def _ask(self, remote: ExtensionServer, host: str, port: int) -> Availability:
        import aiohttp  # noqa: PLC0415 - the client is only for those who have extension servers

        shown = url_host(host)
        headers = [*headers_of(AGGREGATOR), ("Host", remote.host), ("Accept", "application/json")]
        try:
            context = tls_context(remote.bundle, self._proxy, insecure=remote.insecure)
            async with (
                aiohttp.ClientSession() as session,
                session.get(
                    f"https://{shown}:{port}{remote.root}",
                    headers=headers,
                    ssl=context,
                    server_hostname=remote.host,
                    allow_redirects=False,
                ) as answer,
            ):
                body = await _body(answer.content)
                if not 200 <= answer.status < 300:
                    return _failed(remote, f"bad status {answer.status}")
        except (aiohttp.ClientError, InvalidCaBundle) as error:
            return _failed(remote, str(error) or type(error).__name__)
        return Availability("Passed", "all checks passed", resources_of(body))


async def _body(content: "aiohttp.StreamReader") -> bytes:
    """Return all of a body; what is too large is cut, and then no JSON."""
    found = bytearray()
    async for chunk in content.iter_any():
        found += chunk
        if len(found) > DOCUMENT_LIMIT:
            break
    return bytes(found[:DOCUMENT_LIMIT])


def resources_of(body: bytes) -> Sequence[dict[str, Any]]:
    """Return the entries of an APIResourceList; none of what is no such list."""
    try:
        tree = decode_json(body)
        entries = [entry for entry in tree["resources"] if entry["name"] and entry["kind"]]
    except (MalformedData, KeyError, TypeError):
        return ()
    return entries


def _failed(remote: ExtensionServer, why: str) -> Availability:
    url = f"https://{remote.host}:{remote.port}{remote.root}"
    return Availability("FailedDiscoveryCheck", f"failing or missing response from {url}: {why}")
