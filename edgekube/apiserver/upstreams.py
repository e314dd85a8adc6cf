"""Routes proxied requests to extension API servers, pods, Services, nodes and pod streams."""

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
"""Returns the latest statistics of a node as kubelet summary JSON, or None if it has not sent any."""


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
        self._streaming = PodStreamHandler(handler, gateway)

    async def serve(self, raw: web.BaseRequest, request: Request) -> web.StreamResponse | None:
        """Proxy an API request to an extension API server, a pod, a Service or a node.

        Return the finished response, or None if this API server must handle the request itself.
        """
        is_aggregated = self._aggregation.find(request.path) is not None
        if is_aggregated and (answer := await self._serve_aggregated(raw, request)) is not None:
            return answer
        if "/proxy" in request.path and (answer := await self._serve_proxy(raw, request)) is not None:
            return answer
        return await self._streaming.serve(raw, request)

    async def _serve_aggregated(self, raw: web.BaseRequest, request: Request) -> web.StreamResponse | None:
        from edgekube.apiserver.aggregation.proxy import AggregatedProxy  # noqa: PLC0415 - lazy import

        proxy = AggregatedProxy(self._handler, self._aggregation, self._dialer, self._front_proxy)
        return await proxy.serve(raw, request)

    async def _serve_proxy(self, raw: web.BaseRequest, request: Request) -> web.StreamResponse | None:
        from edgekube.apiserver.kubelet.endpoints import KubeletEndpoints  # noqa: PLC0415
        from edgekube.apiserver.proxy.handler import ProxyHandler  # noqa: PLC0415

        kubelet = KubeletEndpoints(self._handler, self._summaries)
        return await ProxyHandler(self._handler, self._dialer, kubelet).serve(raw, request)
