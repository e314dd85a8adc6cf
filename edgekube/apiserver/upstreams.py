"""Routing of requests that are proxied: to extension API servers, to pods, Services and nodes, and to pod streams."""

from collections.abc import Awaitable, Callable

from aiohttp import web

from edgekube.apiserver.aggregation.controller import ApiServiceController
from edgekube.apiserver.aggregation.extension_server import FrontProxy
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.dialer.service_dialer import ServiceDialer
from edgekube.apiserver.endpoints.handler import ApiHandler
from edgekube.apiserver.kubelet.pod_streams import PodStreamHandler
from edgekube.transport.base import StreamGateway

SummarySource = Callable[[str], bytes | Awaitable[bytes | None] | None]
"""Returns the newest summary of a node (kubelet summary API, JSON), None when it sent none yet."""


class UpstreamRouter:
    """Finds the proxy that serves a request; each is imported with its first request."""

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
        self._streaming = PodStreamHandler(handler, gateway)

    async def serve(self, raw: web.BaseRequest, request: Request) -> web.StreamResponse | None:
        """Return the finished response, or None when this server answers itself."""
        is_aggregated = self._aggregation.find(request.path) is not None
        if is_aggregated and (answer := await self._extended(raw, request)) is not None:
            return answer
        if "/proxy" in request.path and (answer := await self._proxied(raw, request)) is not None:
            return answer
        return await self._streaming.serve(raw, request)

    async def _extended(self, raw: web.BaseRequest, request: Request) -> web.StreamResponse | None:
        from edgekube.apiserver.aggregation.proxy import AggregatedProxy  # noqa: PLC0415 - see above

        proxy = AggregatedProxy(self._handler, self._aggregation, self._dialer, self._front_proxy)
        return await proxy.serve(raw, request)

    async def _proxied(self, raw: web.BaseRequest, request: Request) -> web.StreamResponse | None:
        from edgekube.apiserver.kubelet.endpoints import KubeletEndpoints  # noqa: PLC0415
        from edgekube.apiserver.proxy.handler import ProxyHandler  # noqa: PLC0415

        kubelet = KubeletEndpoints(self._handler, self._summaries)
        return await ProxyHandler(self._handler, self._dialer, kubelet).serve(raw, request)
