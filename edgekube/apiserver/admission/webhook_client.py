"""An HTTPS client that posts reviews to webhooks.

A WebhookClientConfig (admissionregistration/v1) locates the webhook by URL or by Service.
"""

import base64
import binascii
import ssl
from collections.abc import Iterable
from contextlib import AsyncExitStack
from functools import lru_cache
from typing import TYPE_CHECKING
from urllib.parse import SplitResult, urlsplit

import msgspec

from edgekube.api.errors import StatusError
from edgekube.api.validation.extensions.webhooks import REVIEW_VERSIONS
from edgekube.apiserver.dialer.service_dialer import ServiceDialer
from edgekube.lib.errors import EdgekubeError
from edgekube.lib.formats.decoding import MalformedData, decode_json
from edgekube.lib.json_types import JsonObject
from edgekube.lib.net.client_errors import describe_client_error
from edgekube.lib.net.hosts import url_host
from edgekube.lib.net.tls import verifying_context
from edgekube.lib.tasks import time_limit

if TYPE_CHECKING:
    import aiohttp

MAX_RESPONSE_BYTES = 8 << 20
"""The maximum size of a response body, in bytes."""


class WebhookError(EdgekubeError):
    """A webhook could not be reached, or its response is invalid."""


def review_version(accepted: Iterable[str]) -> str:
    """Return the version of the review to send, which is the first known one that a webhook accepts."""
    return next((version for version in accepted if version in REVIEW_VERSIONS), "v1")


def review_response(review: JsonObject, request: JsonObject) -> JsonObject:
    """Return the `response` of the review with which a webhook answered the review `request`.

    Raises:
        WebhookError: The response is missing, or belongs to another request. As in Kubernetes, a v1beta1
            response does not have to repeat the uid.
    """
    response = review.get("response")
    is_v1 = request["apiVersion"].endswith("/v1")
    if not isinstance(response, dict) or (is_v1 and response.get("uid") != request["request"]["uid"]):
        raise WebhookError(
            f"the webhook's {request['kind']} must contain a response with the uid of the request"
        )
    return response


class WebhookClient:
    """Posts JSON requests to admission and conversion webhooks."""

    def __init__(self, dialer: ServiceDialer) -> None:
        self._dialer = dialer

    async def post(self, config: JsonObject, body: JsonObject, *, seconds: float) -> JsonObject:
        """Post a JSON body to a webhook and return the decoded response.

        Args:
            config: The webhook's `clientConfig`.
            body: The review object to send.
            seconds: The timeout for the whole call.

        Raises:
            WebhookError: The call failed or timed out, or the response is not a JSON object.
        """
        url = _url(config, seconds)
        try:
            async with time_limit(seconds), AsyncExitStack() as stack:
                address = await self._address(config, url, stack)
                return await _post(address, url.hostname or "", body, config.get("caBundle", ""), seconds)
        except TimeoutError as error:
            raise WebhookError(f'Post "{url.geturl()}": context deadline exceeded') from error
        except (StatusError, OSError) as error:
            raise WebhookError(f'Post "{url.geturl()}": {error}') from error

    async def _address(self, config: JsonObject, url: SplitResult, stack: AsyncExitStack) -> str:
        """Return the webhook's URL with a host that this API server can reach.

        If the webhook runs behind a Service, the Service's DNS name is replaced by an address that leads to
        one of its pods.
        """
        service = config.get("service")
        if config.get("url") or not service:
            return url.geturl()
        connection = self._dialer.service(
            service.get("namespace", ""), service.get("name", ""), url.port or 443
        )
        host, port = await stack.enter_async_context(connection)
        formatted_host = url_host(host)
        return url._replace(netloc=f"{formatted_host}:{port}").geturl()


def _url(config: JsonObject, seconds: float) -> SplitResult:
    """Return the webhook's URL with a `timeout` parameter.

    The host of this URL is the name that the webhook's certificate must contain.
    """
    service = config.get("service") or {}
    host = f"{service.get('name', '')}.{service.get('namespace', '')}.svc:{service.get('port', 443)}"
    url = urlsplit(config.get("url") or f"https://{host}/{service.get('path', '').lstrip('/')}")
    query = f"{url.query}&" if url.query else ""
    return url._replace(query=f"{query}timeout={seconds:g}s")


async def _post(url: str, name: str, body: JsonObject, bundle: str, seconds: float) -> JsonObject:
    import aiohttp  # noqa: PLC0415 - only needed for webhooks

    from edgekube.lib.net.single_use_connector import SingleUseConnector  # noqa: PLC0415 - imports aiohttp

    timeout = aiohttp.ClientTimeout(total=seconds)
    headers = {"Content-Type": "application/json", "Accept": "application/json", "Host": name}
    try:
        async with (
            aiohttp.ClientSession(timeout=timeout, connector=SingleUseConnector()) as session,
            session.post(
                url,
                data=msgspec.json.encode(body),
                headers=headers,
                ssl=_ssl_context(bundle),
                # Only the configured server may respond, so redirects are not followed.
                allow_redirects=False,
                server_hostname=name,
            ) as response,
        ):
            raw = await _read_limited(response.content)
            if response.status != 200:
                raise WebhookError(
                    f"an error on the server ({raw[:200].decode(errors='replace')!r}) has "
                    f"prevented the request from succeeding: {response.status}"
                )
    except aiohttp.ClientError as error:
        raise OSError(describe_client_error(error)) from error
    return _decode_response(raw)


async def _read_limited(content: "aiohttp.StreamReader") -> bytes:
    """Read a webhook's response body, and stop as soon as it exceeds the size limit."""
    raw = bytearray()
    async for chunk in content.iter_any():
        raw += chunk
        if len(raw) > MAX_RESPONSE_BYTES:
            break
    return bytes(raw)


def _decode_response(raw: bytes) -> JsonObject:
    if len(raw) > MAX_RESPONSE_BYTES:
        raise WebhookError(f"the webhook's response exceeds the limit of {MAX_RESPONSE_BYTES} bytes")
    try:
        tree = decode_json(raw)
    except MalformedData as error:
        raise WebhookError(f"the webhook's response is not JSON: {error}") from error
    if not isinstance(tree, dict):
        raise WebhookError("the webhook's response is not a JSON object")
    return tree


@lru_cache(maxsize=64)
def _ssl_context(bundle: str) -> ssl.SSLContext:
    try:
        authority = base64.b64decode(bundle).decode() if bundle else None
        return verifying_context(cadata=authority)
    except (ValueError, binascii.Error, ssl.SSLError) as error:
        raise WebhookError(
            f"the webhook's caBundle cannot be read as base64-encoded PEM certificates: {error}"
        ) from error
