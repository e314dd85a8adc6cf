"""Authorizes requests for aggregated APIs and forwards them to extension API servers."""

from contextlib import AsyncExitStack

from aiohttp import ClientError, ClientSession, ClientTimeout, TCPConnector, web

from edgekube.api.errors import BadRequest, ServiceUnavailable, StatusError
from edgekube.apiserver.aggregation.controller import ApiServiceController, TrackedExtension
from edgekube.apiserver.aggregation.extension_server import (
    REMOTE_HEADER_PREFIX,
    FrontProxy,
    InvalidCaBundle,
    headers_of,
    tls_context,
)
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.request_info import parse_path
from edgekube.apiserver.dialer.service_dialer import ServiceDialer
from edgekube.apiserver.endpoints.handler import ApiHandler, access_of
from edgekube.apiserver.endpoints.request_filters import InFlightRequest
from edgekube.apiserver.proxy.handler import CONNECT_SECONDS, HOP_BY_HOP_HEADERS, relay
from edgekube.apiserver.serving.upgrade import requested_protocol
from edgekube.lib.net.hosts import url_host

IMPERSONATE = "impersonate-"
UNAVAILABLE = "service unavailable"


class AggregatedProxy:
    """Forwards requests for aggregated APIs to their extension API servers."""

    def __init__(
        self,
        handler: ApiHandler,
        aggregation: ApiServiceController,
        dialer: ServiceDialer,
        proxy: FrontProxy | None,
    ) -> None:
        self._handler = handler
        self._aggregation = aggregation
        self._dialer = dialer
        self._proxy = proxy

    async def serve(self, raw: web.BaseRequest, request: Request) -> web.StreamResponse | None:
        """Proxy a request and return the completed response.

        Returns:
            The response, or None if the path does not belong to an extension API server.

        Raises:
            StatusError: The request is not allowed, or the extension API server is unavailable.
        """
        extension = self._aggregation.find(request.path)
        if extension is None:
            return None
        access = access_of(request, parse_path(request.path))
        response_started = False
        try:
            async with self._handler.filters.of(
                request, access, upgrade=bool(requested_protocol(raw))
            ) as in_flight:
                try:
                    return await self._forward(raw, request, extension, in_flight)
                finally:
                    response_started = in_flight.code != 0
        except StatusError:
            if response_started and raw.transport is not None:
                # The response has already started, so abort the connection to signal the error.
                raw.transport.abort()
            raise

    async def _forward(
        self, raw: web.BaseRequest, request: Request, extension: TrackedExtension, in_flight: InFlightRequest
    ) -> web.StreamResponse:
        # The HTTP client resolves dot segments, so the extension would receive a different path than the one
        # that was authorized.
        if not {".", ".."}.isdisjoint(request.path.split("/")):
            raise BadRequest('the path must not contain "." or ".." segments')
        remote = extension.remote
        if extension.availability is not None and not extension.availability.available:
            raise ServiceUnavailable(UNAVAILABLE, retry_after=1)
        async with AsyncExitStack() as stack:
            try:
                context = tls_context(remote.bundle, self._proxy, insecure=remote.insecure)
                connection = self._dialer.service(remote.namespace, remote.service, remote.port)
                host, port = await stack.enter_async_context(connection)
                connector = TCPConnector(ssl=context)
                session = await stack.enter_async_context(
                    ClientSession(
                        timeout=ClientTimeout(total=None, connect=CONNECT_SECONDS),
                        connector=connector,
                        auto_decompress=False,
                    )
                )
                formatted_host = url_host(host)
                url = f"https://{formatted_host}:{port}{raw.raw_path}"
                headers = _headers(raw, request, remote.host)
                return await relay(
                    raw,
                    request,
                    session,
                    url,
                    headers,
                    server_hostname=remote.host,
                    response_started=in_flight.response_started,
                )
            except (ClientError, InvalidCaBundle, OSError, TimeoutError) as error:
                raise ServiceUnavailable(f"error trying to reach service: {error}", retry_after=1) from error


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
