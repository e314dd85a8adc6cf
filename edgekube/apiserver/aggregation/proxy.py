"""Forwards authorized requests for aggregated APIs to extension API servers."""

from contextlib import AsyncExitStack

from aiohttp import ClientError, ClientSession, ClientTimeout, web

from edgekube.api.errors import ServiceUnavailable
from edgekube.apiserver.aggregation.controller import TrackedExtension
from edgekube.apiserver.aggregation.extension_server import (
    REMOTE_HEADER_PREFIX,
    FrontProxy,
    InvalidCaBundle,
    headers_of,
    tls_context,
)
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.dialer.service_dialer import ServiceDialer
from edgekube.apiserver.proxy.handler import CONNECT_SECONDS, HOP_BY_HOP_HEADERS, reject_dot_segments, relay
from edgekube.lib.net.client_errors import describe_client_error
from edgekube.lib.net.hosts import url_host
from edgekube.lib.net.single_use_connector import SingleUseConnector

IMPERSONATE = "impersonate-"
UNAVAILABLE = "service unavailable"


class AggregatedProxy:
    """Forwards requests to one extension API server."""

    def __init__(
        self, extension: TrackedExtension, dialer: ServiceDialer, *, proxy: FrontProxy | None
    ) -> None:
        self._extension = extension
        self._dialer = dialer
        self._proxy = proxy

    async def serve(self, raw: web.BaseRequest, request: Request) -> web.StreamResponse:
        """Proxy a request and return the completed response.

        Raises:
            StatusError: The path is invalid, or the extension API server is unavailable.
        """
        extension = self._extension
        reject_dot_segments(request.path)
        remote = extension.remote
        if extension.availability is not None and not extension.availability.available:
            raise ServiceUnavailable(UNAVAILABLE, retry_after=1)
        async with AsyncExitStack() as stack:
            try:
                context = tls_context(remote.bundle, self._proxy, insecure=remote.insecure)
                connection = self._dialer.service(remote.namespace, remote.service, remote.port)
                host, port = await stack.enter_async_context(connection)
                connector = SingleUseConnector(ssl=context)
                session = await stack.enter_async_context(
                    ClientSession(
                        timeout=ClientTimeout(total=None, connect=CONNECT_SECONDS),
                        connector=connector,
                        auto_decompress=False,
                    )
                )
                formatted_host = url_host(host)
                # The HTTP client would drop a `#` and the rest of the authorized target.
                target = raw.raw_path.replace("#", "%23")
                url = f"https://{formatted_host}:{port}{target}"
                headers = _headers(raw, request, remote.host)
                return await relay(raw, request, session, url, headers, server_hostname=remote.host)
            except (ClientError, InvalidCaBundle, OSError, TimeoutError) as error:
                raise ServiceUnavailable(
                    f"error trying to reach service: {describe_client_error(error)}", retry_after=1
                ) from error


def _headers(raw: web.BaseRequest, request: Request, host: str) -> list[tuple[str, str]]:
    """Return the request headers to forward to an extension API server.

    The client's credentials, impersonation headers and X-Remote-* headers are replaced by headers that
    identify the authenticated user.
    """
    passed = [
        (name, value)
        for name, value in raw.headers.items()
        if (lowercase := name.lower()) not in HOP_BY_HOP_HEADERS
        and not lowercase.startswith((REMOTE_HEADER_PREFIX, IMPERSONATE))
    ]
    forwarded = ("X-Forwarded-For", raw.remote or "")
    return [*passed, *headers_of(request.user), ("Host", host), forwarded]
