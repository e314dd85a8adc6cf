"""Authorizes and admits requests for pod logs, exec, attach and port-forward.

The package `apiserver.streams` then serves the accepted requests.
"""

import msgspec
from aiohttp import web

from edgekube.api.errors import BadRequest, ServiceUnavailable
from edgekube.api.helpers.annotations import DEFAULT_CONTAINER_ANNOTATION
from edgekube.api.helpers.pod_phases import TERMINAL_PHASES
from edgekube.api.names import LABEL_LENGTH
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.base.request import Request
from edgekube.apiserver.base.request_info import RequestInfo, not_served, parse_path
from edgekube.apiserver.endpoints.connect_admission import connect
from edgekube.apiserver.endpoints.handler import ApiHandler
from edgekube.apiserver.endpoints.request_context import RequestContext
from edgekube.apiserver.endpoints.request_filters import (
    access_of,
)
from edgekube.protocol.base import StreamGateway

KINDS = frozenset({"log", "exec", "attach", "portforward"})
VERBS = {
    "log": ("get",),
    "exec": ("get", "create"),
    "attach": ("get", "create"),
    "portforward": ("get", "create"),
}


class PodStreamHandler:
    """Authorizes and serves requests for a pod's streams."""

    def __init__(self, handler: ApiHandler, gateway: StreamGateway | None) -> None:
        self._handler = handler
        self._gateway = gateway

    async def serve(self, raw: web.BaseRequest, request: Request) -> web.StreamResponse:
        """Serve a request for one of the pod subresources in `KINDS`, and return its response."""
        from edgekube.apiserver.streams.handler import serve_stream  # noqa: PLC0415 - rarely needed

        request_info = parse_path(request.path)
        assert request_info is not None
        context = self._context(request, request_info)
        if request_info.subresource != "log":
            # A WebSocket starts with a GET request. Require `create` as well, so that read-only users cannot
            # open a shell (KEP-4006, since v1.35).
            access = msgspec.structs.replace(access_of(request, request_info), verb="create")
            self._handler.services.authorization.authorize(request, access)
        pod = await self._pod(context, request_info)
        await connect(context, raw.query.items())
        if not pod.spec.node_name:
            return web.Response(status=204)
        if self._gateway is None:
            raise ServiceUnavailable("this API server is not configured to open streams to nodes")
        return await serve_stream(raw, kind=request_info.subresource, pod=pod, gateway=self._gateway)

    def _context(self, request: Request, request_info: RequestInfo) -> RequestContext:
        context = self._handler.context_of(request, request_info)
        if context.verb not in VERBS[request_info.subresource]:
            raise not_served()
        return context

    async def _pod(self, context: RequestContext, request_info: RequestInfo) -> core_v1.Pod:
        stored = await context.services.registry.stored(context.target)
        pod = msgspec.json.decode(stored.body, type=core_v1.Pod)
        if request_info.subresource != "log" and not pod.spec.node_name:
            raise BadRequest(f"pod {request_info.name} does not have a host assigned")
        if (
            request_info.subresource in {"exec", "attach"}
            and pod.status
            and pod.status.phase in TERMINAL_PHASES
        ):
            raise BadRequest(
                f"cannot exec into a container in a completed pod; current phase is {pod.status.phase}"
            )
        return _names_only(pod)


def _names_only(pod: core_v1.Pod) -> core_v1.Pod:
    """Return the parts of a pod that its streams need. Each stream keeps them, and no budget counts them."""
    meta = pod.metadata
    spec = pod.spec
    default = meta.annotations.get(DEFAULT_CONTAINER_ANNOTATION, "")
    annotations = {DEFAULT_CONTAINER_ANNOTATION: default} if len(default) <= LABEL_LENGTH else {}
    return core_v1.Pod(
        metadata=meta_v1.ObjectMeta(
            namespace=meta.namespace, name=meta.name, uid=meta.uid, annotations=annotations
        ),
        spec=core_v1.PodSpec(
            node_name=spec.node_name,
            containers=tuple(core_v1.Container(name=each.name) for each in spec.containers),
            init_containers=tuple(core_v1.Container(name=each.name) for each in spec.init_containers),
            ephemeral_containers=tuple(
                core_v1.EphemeralContainer(name=each.name) for each in spec.ephemeral_containers
            ),
        ),
    )
