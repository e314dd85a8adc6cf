"""The aggregator's proxy: authorizes requests for extension API servers and forwards them."""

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
    """Forwards requests to extension API servers; returns None for requests of this server's own."""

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
        """Return the finished response; raises StatusError before it has begun."""
        extended = self._aggregation.find(request.path)
        if extended is None:
            return None
        access = access_of(request, parse_path(request.path))
        response_started = False
        try:
            async with self._handler.filters.of(
                request, access, upgrade=bool(requested_protocol(raw))
            ) as in_flight:
                try:
                    return await self._pass(raw, request, extended, in_flight)
                finally:
                    response_started = in_flight.code != 0
        except StatusError:
            if response_started and raw.transport is not None:
                # Too late to say so: the client sees an answer that is cut off.
                raw.transport.abort()
            raise

    async def _pass(
        self, raw: web.BaseRequest, request: Request, extended: TrackedExtension, in_flight: InFlightRequest
    ) -> web.StreamResponse:
        # The HTTP client resolves them: the extension would be asked for another path than was authorized.
        if not {".", ".."}.isdisjoint(request.path.split("/")):
            raise BadRequest('the path may not have the segments "." and ".."')
        remote = extended.remote
        if extended.finding is not None and not extended.finding.available:
            raise ServiceUnavailable(UNAVAILABLE, retry_after=1)
        async with AsyncExitStack() as stack:
            try:
                context = tls_context(remote.bundle, self._proxy, insecure=remote.insecure)
                reach = self._dialer.service(remote.namespace, remote.service, remote.port)
                host, port = await stack.enter_async_context(reach)
                connector = TCPConnector(ssl=context)
                session = await stack.enter_async_context(
                    ClientSession(
                        timeout=ClientTimeout(total=None, connect=CONNECT_SECONDS),
                        connector=connector,
                        auto_decompress=False,
                    )
                )
                shown = url_host(host)
                url = f"https://{shown}:{port}{raw.raw_path}"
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
    """Return the headers to forward: without credentials, impersonation and X-Remote-* headers."""
    passed = [
        (name, value)
        for name, value in raw.headers.items()
        if (small := name.lower()) not in HOP_BY_HOP_HEADERS
        and not small.startswith((REMOTE_HEADER_PREFIX, IMPERSONATE))
    ]
    forwarded = ("X-Forwarded-For", raw.remote or "")
    return [*passed, *headers_of(request.user), ("Host", host), forwarded]
