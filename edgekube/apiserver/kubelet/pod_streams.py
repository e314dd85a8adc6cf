"""Requests for logs, exec, attach and port-forward: authorization and admission before `apiserver.streams` serves them."""

import msgspec
from aiohttp import web

from edgekube.api.errors import BadRequest, ServiceUnavailable
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.types import core_v1
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.request_info import RequestInfo, not_served, parse_path
from edgekube.apiserver.endpoints.connect_admission import connect
from edgekube.apiserver.endpoints.handler import ApiHandler, access_of
from edgekube.apiserver.endpoints.request_context import RequestContext
from edgekube.transport.base import StreamGateway

KINDS = frozenset({"log", "exec", "attach", "portforward"})
VERBS = {
    "log": ("get",),
    "exec": ("get", "create"),
    "attach": ("get", "create"),
    "portforward": ("get", "create"),
}


class PodStreamHandler:
    """Recognizes, authorizes and serves requests for a pod's streams."""

    def __init__(self, handler: ApiHandler, gateway: StreamGateway | None) -> None:
        self._handler = handler
        self._gateway = gateway

    async def serve(self, raw: web.BaseRequest, request: Request) -> web.StreamResponse | None:
        """Return the finished response, or None for other requests."""
        if request.path.rpartition("/")[2] not in KINDS:
            return None
        address = parse_path(request.path)
        if address is None or address.subresource not in KINDS or address.plural != "pods" or address.group:
            return None
        access = access_of(request, address)
        async with self._handler.filters.of(request, access, upgrade=True) as in_flight:
            stream = await self._stream(raw, request, address)
            in_flight.response_started(stream.status)
            return stream

    async def _stream(
        self, raw: web.BaseRequest, request: Request, address: RequestInfo
    ) -> web.StreamResponse:
        from edgekube.apiserver.streams import serve_stream  # noqa: PLC0415 - WebSockets only when somebody streams

        context = self._context(request, address)
        if address.subresource != "log":
            # A WebSocket begins with GET; who may only read is given no shell by that (KEP-4006, since v1.35).
            access = msgspec.structs.replace(access_of(request, address), verb="create")
            self._handler.filters.authorization.require(request.user, access)
        pod = await self._pod(context, address)
        await connect(context, raw.query_string)
        if not pod.spec.node_name:
            return web.Response(status=204)
        if self._gateway is None:
            raise ServiceUnavailable("this server has no way to nodes")
        return await serve_stream(raw, kind=address.subresource, pod=pod, gateway=self._gateway)

    def _context(self, request: Request, address: RequestInfo) -> RequestContext:
        context = self._handler.context_of(request, address)
        if context.verb not in VERBS[address.subresource]:
            raise not_served()
        return context

    async def _pod(self, context: RequestContext, address: RequestInfo) -> core_v1.Pod:
        stored = await context.services.registry.stored(context.target)
        pod = msgspec.json.decode(stored.body, type=core_v1.Pod)
        if address.subresource != "log" and not pod.spec.node_name:
            raise BadRequest(f"pod {address.name} does not have a host assigned")
        if address.subresource in {"exec", "attach"} and pod.status and pod.status.phase in TERMINAL_PHASES:
            raise BadRequest(
                f"cannot exec into a container in a completed pod; current phase is {pod.status.phase}"
            )
        return pod
