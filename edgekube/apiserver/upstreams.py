"""Routes proxied requests to extension API servers, pods, Services, nodes and pod streams."""

from collections.abc import Awaitable, Callable
from functools import partial

from aiohttp import web
from msgspec.structs import replace

from edgekube.api.edge import node_ssh
from edgekube.api.edge.local_volumes import ARCHIVE_SUBRESOURCE
from edgekube.api.errors import BadRequest, StatusError, Timeout
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES
from edgekube.api.resource import AnyResource
from edgekube.apiserver.aggregation.controller import ApiServiceController, TrackedExtension
from edgekube.apiserver.aggregation.extension_server import FrontProxy
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.request_info import RequestInfo, parse_path
from edgekube.apiserver.dialer.service_dialer import ServiceDialer
from edgekube.apiserver.endpoints.handler import ApiHandler
from edgekube.apiserver.endpoints.request_filters import (
    REQUEST_TIMEOUT_SECONDS,
    InFlightRequest,
    is_long_running,
)
from edgekube.apiserver.kubelet.pod_streams import KINDS, PodStreamHandler
from edgekube.apiserver.serving.responses import Hold
from edgekube.apiserver.serving.upgrade import requested_protocol
from edgekube.lib.aio import abort
from edgekube.lib.net.metered_server import observing_response
from edgekube.lib.tasks import time_limit
from edgekube.protocol.base import StreamGateway

SummarySource = Callable[[str], bytes | Awaitable[bytes | None] | None]
"""Returns the latest statistics of a node as kubelet summary JSON, or None if it has not sent any."""
Upstream = Callable[[web.BaseRequest, Request], Awaitable[web.StreamResponse]]
"""Serves an authorized request and returns the finished response. Raises StatusError."""
PROXIED_RESOURCES = frozenset({"pods", "services", "nodes"})


class UpstreamRouter:
    """Selects the destination of a proxied API request, such as an extension API server or a pod.

    To save memory, the module of each proxy is imported on first use.
    """

    def __init__(
        self,
        handler: ApiHandler,
        aggregation: ApiServiceController,
        dialer: ServiceDialer,
        *,
        gateway: StreamGateway | None,
        summaries: SummarySource,
        front_proxy: FrontProxy | None,
    ) -> None:
        self._handler = handler
        self._aggregation = aggregation
        self._dialer = dialer
        self._summaries = summaries
        self._front_proxy = front_proxy
        self._gateway = gateway
        self._streaming = PodStreamHandler(handler, gateway)
        self._subresources: dict[tuple[str, str, str, str], Upstream] = {}
        self._body_readers: set[Upstream] = set()
        self.add_subresource(LOCAL_VOLUMES, ARCHIVE_SUBRESOURCE, upstream=self._serve_archive)

    def add_subresource(
        self, resource: AnyResource, subresource: str, *, upstream: Upstream, reads_body: bool = False
    ) -> None:
        """Pass the authorized requests for a subresource, and for all paths below it, to `upstream`.

        With `reads_body`, the upstream must read a large body from the connection, and limit it.
        """
        self._subresources[resource.group, resource.version, resource.plural, subresource] = upstream
        if reads_body:
            self._body_readers.add(upstream)

    def reads_body(self, path: str) -> bool:
        """Return whether the upstream for a path reads large request bodies itself."""
        return self._find(path, lambda _size: None) in self._body_readers

    async def serve(
        self, raw: web.BaseRequest, request: Request, hold: Hold
    ) -> web.StreamResponse | Response | None:
        """Pass a request through the filter chain to an extension API server, a pod, a Service or a node.

        Returns:
            The finished response, or a `Status` that the caller must send. None means that this API server
            must handle the request itself.

        Raises:
            ConnectionResetError: The request failed after its response had started.
        """
        upstream = self._find(request.path, hold)
        if upstream is None:
            return None

        async def serve(
            _address: RequestInfo | None, access: AccessRequest, in_flight: InFlightRequest
        ) -> web.StreamResponse:
            self._handler.services.authorization.authorize(request, access)
            in_flight.is_long_running = is_long_running(access) or bool(requested_protocol(raw))
            return await _relay(raw, partial(upstream, raw, request), in_flight=in_flight)

        try:
            # The body is meant for another server and may contain its credentials, so it is not audited.
            return await self._handler.filters.run(replace(request, body=b""), serve)
        except StatusError as error:
            if raw.transport is not None:
                abort(raw.transport)
            raise ConnectionResetError from error

    def _find(self, path: str, hold: Hold) -> Upstream | None:
        if (extension := self._aggregation.find(path)) is not None:
            return partial(self._serve_aggregated, extension=extension)
        address = parse_path(path)
        if address is None:
            return None
        if address.group:
            return self._subresources.get(
                (address.group, address.version, address.plural, address.subresource)
            )
        if address.subresource == "proxy" and address.plural in PROXIED_RESOURCES:
            return partial(self._serve_proxy, hold=hold)
        if (address.plural, address.subresource, address.rest) == ("nodes", node_ssh.SUBRESOURCE, ""):
            return self._serve_ssh
        is_stream = address.plural == "pods" and address.subresource in KINDS and not address.rest
        return self._streaming.serve if is_stream else None

    async def _serve_aggregated(
        self, raw: web.BaseRequest, request: Request, *, extension: TrackedExtension
    ) -> web.StreamResponse:
        from edgekube.apiserver.aggregation.proxy import AggregatedProxy  # noqa: PLC0415 - lazy import

        return await AggregatedProxy(extension, self._dialer, proxy=self._front_proxy).serve(raw, request)

    async def _serve_ssh(self, raw: web.BaseRequest, request: Request) -> web.StreamResponse:
        from edgekube.apiserver.kubelet.ssh_streams import serve_ssh  # noqa: PLC0415 - lazy import

        return await serve_ssh(raw, request, handler=self._handler, gateway=self._gateway)

    async def _serve_archive(self, raw: web.BaseRequest, request: Request) -> web.StreamResponse:
        from edgekube.apiserver.kubelet.volume_streams import serve_archive  # noqa: PLC0415 - lazy import

        return await serve_archive(raw, request, handler=self._handler, gateway=self._gateway)

    async def _serve_proxy(self, raw: web.BaseRequest, request: Request, *, hold: Hold) -> web.StreamResponse:
        from edgekube.apiserver.kubelet.endpoints import KubeletEndpoints  # noqa: PLC0415
        from edgekube.apiserver.proxy.handler import ProxyHandler  # noqa: PLC0415

        kubelet = KubeletEndpoints(self._handler, self._summaries, open_stream=self._dialer.stream)
        return await ProxyHandler(self._handler, self._dialer, kubelet, hold=hold).serve(raw, request)


async def _relay(
    raw: web.BaseRequest, serve: Callable[[], Awaitable[web.StreamResponse]], *, in_flight: InFlightRequest
) -> web.StreamResponse:
    """Call an upstream's handler with the request timeout, and report the start of its response."""

    def started(response: web.StreamResponse) -> None:
        response.headers.extend(in_flight.headers)
        in_flight.response_started(Response(code=response.status))

    try:
        async with time_limit(None if in_flight.is_long_running else REQUEST_TIMEOUT_SECONDS):
            with observing_response(raw, started):
                response = await serve()
                await response.prepare(raw)
    except web.HTTPBadRequest as error:
        # aiohttp raises this for an invalid WebSocket handshake.
        raise BadRequest(error.text or error.reason) from error
    except TimeoutError as error:
        raise Timeout("Timeout: request did not complete within the allotted timeout") from error
    return response
