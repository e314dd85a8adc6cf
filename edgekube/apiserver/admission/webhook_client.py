"""The webhook client: HTTPS POST of a review, by URL or Service (admissionregistration WebhookClientConfig)."""

import asyncio
import base64
import binascii
import ssl
from contextlib import AsyncExitStack
from functools import lru_cache
from typing import TYPE_CHECKING
from urllib.parse import SplitResult, urlsplit

import msgspec

from edgekube.api.errors import StatusError
from edgekube.apiserver.dialer.service_dialer import ServiceDialer
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.json_types import JsonObject
from edgekube.lib.net.hosts import url_host

if TYPE_CHECKING:
    import aiohttp

RESPONSE_LIMIT = 8 << 20
"""Bytes of an answer."""


class WebhookError(EdgekubeError):
    """A webhook that could not be reached, or whose answer is invalid."""


class WebhookClient:
    """Calls webhooks."""

    def __init__(self, dialer: ServiceDialer) -> None:
        self._dialer = dialer

    async def post(self, config: JsonObject, body: JsonObject, *, seconds: float) -> JsonObject:
        """Return the answer to `body`; raises WebhookError."""
        url = _url(config, seconds)
        try:
            async with asyncio.timeout(seconds), AsyncExitStack() as stack:
                address = await self._address(config, url, stack)
                return await _post(address, url.hostname or "", body, config.get("caBundle", ""), seconds)
        except TimeoutError as error:
            raise WebhookError(f'Post "{url.geturl()}": context deadline exceeded') from error
        except (StatusError, OSError) as error:
            raise WebhookError(f'Post "{url.geturl()}": {error}') from error

    async def _address(self, config: JsonObject, url: SplitResult, stack: AsyncExitStack) -> str:
        """Return the URL with an address at which the Service is reachable from here."""
        service = config.get("service")
        if config.get("url") or not service:
            return url.geturl()
        reach = self._dialer.service(service.get("namespace", ""), service.get("name", ""), url.port or 443)
        host, port = await stack.enter_async_context(reach)
        shown = url_host(host)
        return url._replace(netloc=f"{shown}:{port}").geturl()


def _url(config: JsonObject, seconds: float) -> SplitResult:
    """Return the URL with the timeout as a parameter; its host is the name in the server's certificate."""
    service = config.get("service") or {}
    host = f"{service.get('name', '')}.{service.get('namespace', '')}.svc:{service.get('port', 443)}"
    asked = urlsplit(config.get("url") or f"https://{host}/{service.get('path', '').lstrip('/')}")
    query = f"{asked.query}&" if asked.query else ""
    return asked._replace(query=f"{query}timeout={seconds:g}s")


async def _post(url: str, name: str, body: JsonObject, bundle: str, seconds: float) -> JsonObject:
    import aiohttp  # noqa: PLC0415 - the client is only for those who have webhooks

    timeout = aiohttp.ClientTimeout(total=seconds)
    headers = {"Content-Type": "application/json", "Accept": "application/json", "Host": name}
    try:
        async with (
            aiohttp.ClientSession(timeout=timeout) as session,
            session.post(
                url,
                data=msgspec.json.encode(body),
                headers=headers,
                ssl=_context(bundle),
                # Whoever answers must be who was asked.
                allow_redirects=False,
                server_hostname=name,
            ) as answer,
        ):
            raw = await _bounded(answer.content)
            if answer.status != 200:
                raise WebhookError(
                    f"an error on the server ({raw[:200].decode(errors='replace')!r}) has prevented the request from succeeding: {answer.status}"
                )
    except aiohttp.ClientError as error:
        raise WebhookError(str(error) or type(error).__name__) from error
    return _decoded(raw)


async def _bounded(content: "aiohttp.StreamReader") -> bytes:
    """Return all of a body; one that is too large is read no further."""
    raw = bytearray()
    async for chunk in content.iter_any():
        raw += chunk
        if len(raw) > RESPONSE_LIMIT:
            break
    return bytes(raw)


def _decoded(raw: bytes) -> JsonObject:
    if len(raw) > RESPONSE_LIMIT:
        raise WebhookError("the response is too large")
    try:
        tree = decode_json(raw)
    except MalformedData as error:
        raise WebhookError(f"the response is not JSON: {error}") from error
    if not isinstance(tree, dict):
        raise WebhookError("the response is not a JSON object")
    return tree


@lru_cache(maxsize=64)
def _context(bundle: str) -> ssl.SSLContext:
    try:
        authority = base64.b64decode(bundle).decode() if bundle else None
        return ssl.create_default_context(cadata=authority)
    except (ValueError, binascii.Error, ssl.SSLError) as error:
        raise WebhookError(f"caBundle cannot be read: {error}") from error
