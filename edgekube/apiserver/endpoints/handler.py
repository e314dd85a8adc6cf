"""Turns an authenticated request into a response, for both HTTP clients and in-process clients."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

import msgspec

from edgekube.api import validation
from edgekube.api.edge.quarantine import quarantined_error
from edgekube.api.errors import (
    BadRequest,
    MethodNotAllowed,
    NotFound,
    ServiceUnavailable,
)
from edgekube.api.kinds.apiextensions_v1 import CUSTOM_RESOURCE_DEFINITIONS
from edgekube.api.kinds.apiregistration_v1 import API_SERVICES
from edgekube.api.kinds.metrics_v1beta1 import POD_METRICS
from edgekube.api.resource import Key
from edgekube.api.warnings import DEPRECATED
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.codec import json_to_yaml
from edgekube.apiserver.base.negotiation import PROTOBUF, YAML, choose, not_acceptable
from edgekube.apiserver.base.offload import Offload, is_large, owner_of
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.request_info import (
    RequestInfo,
    RequestTarget,
    not_served,
    parse_path,
    resolve,
)
from edgekube.apiserver.base.routes import (
    Route,
    RouteTable,
)
from edgekube.apiserver.cache.field_selectors import convert_selector
from edgekube.apiserver.cache.lists import without_item_types
from edgekube.apiserver.cache.watch_stream import DerivedEvents, close
from edgekube.apiserver.endpoints import resource_metrics, virtual_resources
from edgekube.apiserver.endpoints.converted_selection import selection_handler
from edgekube.apiserver.endpoints.representation import LISTS, ResponseTransformer
from edgekube.apiserver.endpoints.request_context import (
    WHOLE_OBJECT_SUBRESOURCES,
    ApiServices,
    RequestContext,
    VerbHandler,
)
from edgekube.apiserver.endpoints.request_filters import InFlightRequest, RequestFilters, access_of
from edgekube.apiserver.endpoints.subresources import subresource_of
from edgekube.apiserver.endpoints.verbs import VERBS
from edgekube.apiserver.flowcontrol.working_memory import WorkingMemory, body_cost
from edgekube.apiserver.registry import errors
from edgekube.apiserver.registry.versions import ServedVersion
from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.lib.formats.duration import parse_duration

if TYPE_CHECKING:
    from edgekube.apiserver.endpoints.protobuf import ProtobufConverter

VERBS_WITH_OBJECT = frozenset({"create", "update", "delete", "deletecollection"})
"""The verbs whose request body is an API object."""
MAX_YAML_BYTES = 8 << 20
"""A larger response stays in JSON, which is valid YAML. Converting it would take six times its size."""
PathHandler = Callable[[Request], Awaitable[Response]]
"""A handler for a non-resource path."""
Serve = Callable[[Request, RequestInfo | None, AccessRequest], Awaitable[Response]]
"""Authorizes and serves a parsed request. Raises StatusError."""
Middleware = Callable[[Serve, Request, RequestInfo | None, AccessRequest], Awaitable[Response]]
"""Runs around every request. It calls its first argument to serve the request on this server."""
LARGE_RESPONSE_BYTES = 256 << 10


class ConversionQueue:
    """Runs the conversions of large responses one at a time, and alternates between their owners.

    A JSON list shares its items with the watch cache, but a converted list is a copy. The connection budget
    counts that copy only when it is complete, so the server builds one large copy at a time.
    """

    def __init__(self) -> None:
        self._running = asyncio.Lock()
        self._by_owner: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    @asynccontextmanager
    async def slot(self, owner: str, size: int, *, is_exclusive: bool) -> AsyncIterator[None]:
        """Wait until `owner` may convert a response of `size` bytes. A small response does not wait.

        Args:
            is_exclusive: Whether other owners wait as well. Pass False if a slow webhook could delay them.
        """
        if size <= LARGE_RESPONSE_BYTES:
            yield
            return
        async with (
            self._by_owner.setdefault(owner, asyncio.Lock()),
            self._running if is_exclusive else nullcontext(),
        ):
            yield


@dataclass(frozen=True, slots=True)
class NonResourcePaths:
    """The handlers of non-resource paths.

    `exact` maps a whole path to its handler, and takes precedence. `below` maps a first path segment, such as
    `openapi`, to the handler for all paths that start with that segment.
    """

    exact: Mapping[str, PathHandler] = field(default_factory=dict)
    below: Mapping[str, PathHandler] = field(default_factory=dict)

    def find(self, path: str) -> PathHandler | None:
        """Return the handler for a path, or None if there is none."""
        trimmed = path.rstrip("/") or "/"
        return self.exact.get(trimmed) or self.below.get(path.split("/", 2)[1] if "/" in path else "")


class ApiHandler:
    """Authorizes a request, calls the handler for its verb and encodes the response."""

    def __init__(
        self,
        services: ApiServices,
        transformer: ResponseTransformer,
        paths: NonResourcePaths,
        filters: RequestFilters,
        *,
        middleware: Middleware | None = None,
    ) -> None:
        self.filters = filters
        self.services = services
        self._transformer = transformer
        self._paths = paths
        self._working_memory = WorkingMemory()
        self._conversions = ConversionQueue()
        self._protobuf: ProtobufConverter | None = None
        self.routes = RouteTable()
        self.serve: Serve = (
            self.serve_locally if middleware is None else partial(middleware, self.serve_locally)
        )

    async def answer(self, request: Request) -> Response:
        """Serve a request through the filter chain. Errors are returned as a `Status`."""

        def serve(
            address: RequestInfo | None, access: AccessRequest, _in_flight: InFlightRequest
        ) -> Awaitable[Response]:
            _check_timeout(request, access)
            return self.serve(request, address, access)

        # Joining takes seconds, and would otherwise occupy the seats that anonymous clients share with users.
        is_route = self.routes.find(request.method, request.path) is not None
        response = await self.filters.run(request, serve, is_throttled=not is_route)
        if response.code >= 400:
            _add_warnings(response, request.warnings)
        return response

    async def dispatch(self, request: Request) -> Response:
        """Serve a request without auditing, flow control or metrics. Raise StatusError on failure."""
        address = parse_path(request.path)
        return await self.serve(request, address, access_of(request, address))

    async def serve_locally(
        self, request: Request, address: RequestInfo | None, access: AccessRequest
    ) -> Response:
        """Authorize a request and serve it on this server.

        Args:
            address: The parsed resource path, or None for a non-resource path.
            access: The action to authorize.

        Raises:
            StatusError: The request failed.
        """
        route = self.routes.find(request.method, request.path)
        if route is not None or address is None:
            return await (
                self._serve_route(request, route) if route else self._serve_non_resource(request, access)
            )
        context = self.context_of(request, address, access)
        serve = self._handler_for(context, address)
        async with self._working_memory.reserve(_lane_of(context), partial(self._cost_of, context)):
            return await self._serve_resource(context, serve)

    def _cost_of(self, context: RequestContext) -> int:
        """Return the memory for a request's body and for the stored objects that it addresses."""
        target = context.target
        cost = body_cost(context.request.body, context.request.headers.get("content-type", ""))
        if context.verb == "watch" or (context.verb == "create" and not target.name):
            return cost
        stored = self.services.versions.stored(target.resource)
        return cost + self.services.registry.storage.caches.bytes_at(stored, target.key)

    async def _serve_resource(self, context: RequestContext, serve: VerbHandler) -> Response:
        request = context.request
        if request.body:
            virtual_resources.check_review_size(context.target.resource, len(request.body))
            large = is_large(request.body, request.headers.get("content-type", ""))
            context.offload = Offload(self.services.workers, owner_of(request.user), large)
            if large and context.verb in VERBS_WITH_OBJECT:
                context.sent = await context.offload.run(context.tree)
        try:
            view = self.services.versions.of(context.target.resource)
            response = await (serve(context) if view is None else _serve_converted(context, view, serve))
            try:
                response = await self._convert(context, response)
            except BaseException:
                if response.events is not None:
                    await close(response.events)
                raise
        except StoreUnavailable as error:
            raise ServiceUnavailable(
                f"cannot serve the request because the cluster's datastore is unavailable: {error}",
                retry_after=1,
            ) from error
        _add_warnings(response, context.warnings)
        return response

    async def _convert(self, context: RequestContext, response: Response) -> Response:
        """Convert a response for its client. A large one waits in the queue if that makes a copy of it."""
        if (
            context.view is None
            and not context.media.transform
            and context.media.type not in {YAML, PROTOBUF}
        ):
            return await self._represent(context, response)
        may_call_webhook = context.view is not None and context.target.resource.custom is not None
        # YAML waits for the worker thread of its owner, which the owner can keep busy.
        needs_worker = context.media.type == YAML and response.length <= MAX_YAML_BYTES
        is_exclusive = not (may_call_webhook or needs_worker)
        owner = owner_of(context.request.user)
        async with self._conversions.slot(owner, response.length, is_exclusive=is_exclusive):
            return await self._represent(context, response)

    async def _represent(self, context: RequestContext, response: Response) -> Response:
        """Convert a JSON response to the API version, representation and media type that were requested."""
        if context.view is not None and context.verb in LISTS and response.events is None:
            response = await context.view.convert_list(response)
        if context.media.transform:
            response = await self._transformer.present(context, response)
        elif context.verb in LISTS and not (context.target.resource.custom or context.request.is_in_process):
            response = await without_item_types(response, context.target.resource)
        if context.media.type == YAML and response.events is None:
            if response.length <= MAX_YAML_BYTES:
                owner = owner_of(context.request.user)
                response.body = await self.services.workers.run(owner, lambda: json_to_yaml(response.body))
            response.content_type = YAML
        elif context.media.type == PROTOBUF:
            response = await self._in_protobuf(context, response)
        return response

    async def _in_protobuf(self, context: RequestContext, response: Response) -> Response:
        await self.services.workers.import_module("edgekube.apiserver.endpoints.protobuf")
        from edgekube.apiserver.endpoints import protobuf  # noqa: PLC0415 - load only when needed

        self._protobuf = self._protobuf or protobuf.ProtobufConverter()
        return await self._protobuf.convert(context, response)

    def context_of(
        self, request: Request, address: RequestInfo, access: AccessRequest | None = None
    ) -> RequestContext:
        """Authorize a request and look up its resource.

        Args:
            address: The parsed resource path.
            access: The action to authorize. By default, it is derived from the request.

        Raises:
            Forbidden: The user lacks the permission.
            NotFound: The resource is not served.
            NotAcceptable: The client accepts no supported media type.
        """
        access = access or access_of(request, address)
        verb = access.verb
        self.services.authorization.authorize(request, access)
        media = choose(request.headers.get("accept", ""))
        entry = virtual_resources.by_path(address.group, address.version, address.plural)
        if entry is not None and media.transform and "create" in entry.verbs:
            # Reviews are not stored, so they have no metadata to build a transformed response from.
            raise not_acceptable()
        if entry is not None and address.namespace and not entry.resource.namespaced:
            raise not_served()
        if entry is not None:
            target = RequestTarget(entry.resource, address.namespace, address.name, address.subresource)
        else:
            target = self._resolve(address)
        custom = target.resource.custom
        deprecation = custom.deprecation if custom else DEPRECATED.get((address.group, address.plural))
        if deprecation:
            request.warnings.append(deprecation)
        return RequestContext(self.services, request, verb, target, media, request.warnings)

    def _resolve(self, address: RequestInfo) -> RequestTarget:
        """Look up a request's resource. If its definition is quarantined, do not report it as missing."""
        try:
            return resolve(self.services.scheme, address)
        except NotFound:
            quarantined = self.services.registry.storage.caches.quarantined
            for resource, prefix in (
                (CUSTOM_RESOURCE_DEFINITIONS, address.plural),
                (API_SERVICES, address.version),
            ):
                if (key := Key("", f"{prefix}.{address.group}")) in quarantined.get(
                    resource.group_resource, ()
                ):
                    raise quarantined_error(resource, key) from None
            raise

    def _handler_for(self, context: RequestContext, address: RequestInfo) -> VerbHandler:
        target = context.target
        all_namespaces = target.resource.namespaced and not target.namespace
        if address.rest or (all_namespaces and target.name):
            raise not_served()
        serve = (
            None
            if all_namespaces and context.verb in NEED_NAMESPACE
            else _verb_handlers(context).get(context.verb)
        )
        if serve is None:
            raise MethodNotAllowed("the server does not allow this method on the requested resource")
        return serve

    async def _serve_route(self, request: Request, route: Route) -> Response:
        route.authorize(request, self.services.authorization)
        try:
            return await route.handler(request)
        except StoreUnavailable as error:
            raise ServiceUnavailable(str(error)) from error

    async def _serve_non_resource(self, request: Request, access: AccessRequest) -> Response:
        self.services.authorization.authorize(request, access)
        handler = self._paths.find(request.path)
        if handler is None:
            raise NotFound("the server could not find the requested resource")
        return await handler(request)


def _lane_of(context: RequestContext) -> tuple[str, ...]:
    """Return the key of the requests that share their working memory with this one.

    A controller's work for one namespace does not delay its work for another. Reads do not wait for writes,
    because the webhook that a write waits for may read with the same identity.
    """
    target = context.target
    owner = owner_of(context.request.user)
    if context.verb in {"create", "update", "patch", "delete"}:
        return (owner, target.namespace)
    return (owner, target.namespace, context.verb, target.resource.plural)


def _check_timeout(request: Request, access: AccessRequest) -> None:
    """Raise BadRequest if the `timeout` parameter is not a valid Go duration. Watches ignore it."""
    text = request.query.get("timeout")
    if not text or access.verb == "watch":
        return
    try:
        parse_duration(text.lstrip("+-")[:64])
    except ValueError as error:
        message = f'invalid timeout specified in the request URL - time: invalid duration "{text}"'
        raise BadRequest(message) from error


WARNINGS_LIMIT = 4096
"""The maximum total length of the warnings in a response, in characters."""
WARNING_LIMIT = 256
"""The length in characters to which each warning is truncated if the total limit is exceeded."""


async def _serve_converted(context: RequestContext, view: ServedVersion, serve: VerbHandler) -> Response:
    """Serve a request whose API version is not the storage version, by converting its objects.

    A list is returned in the storage version, because its conversion must wait in the `ConversionQueue`.
    """
    requested_target = context.target
    context.view = view
    is_whole_object = requested_target.subresource in WHOLE_OBJECT_SUBRESOURCES
    if context.built_in_view and is_whole_object and context.verb in {"create", "update"}:
        tree = context.tree()
        strictness = context.query.get("fieldValidation", "")
        normalize = context.services.codec.normalize
        run = context.offload.run
        normalized = await run(normalize, tree, view.resource, strictness, context.warnings)
        causes = (
            await run(validation.create_as, view.resource, normalized.tree)
            if context.verb == "create"
            else ()
        )
        if all_causes := (*normalized.missing, *causes):
            name = requested_target.name or (normalized.tree.get("metadata") or {}).get("name", "")
            raise errors.invalid(view.resource.kind, view.resource.group, name, all_causes)
        context.sent = await view.to_storage(normalized.tree)
    if context.built_in_view:
        context.target = msgspec.structs.replace(requested_target, resource=view.storage)
    if selector := context.query.get("fieldSelector"):
        serve = selection_handler(view, context.verb, selector=selector) or serve
        query = {**context.query, "fieldSelector": convert_selector(view.resource, selector)}
        context.request = msgspec.structs.replace(context.request, query=query)
    try:
        response = await serve(context)
    finally:
        context.target = requested_target
    if response.events is not None:
        response.events = DerivedEvents(view.events(response.events), response.events)
    elif is_whole_object and context.verb not in LISTS:
        response.body = await view.body(response.body)
    return response


NEED_NAMESPACE = frozenset({"create", "deletecollection"})


def _verb_handlers(context: RequestContext) -> Mapping[str, VerbHandler]:
    """Return the handlers for the target of a request, by verb."""
    target = context.target
    entry = virtual_resources.by_path(target.resource.group, target.resource.version, target.resource.plural)
    if entry is not None:
        return entry.verbs
    if target.subresource:
        table = subresource_of(target)
        if table is None:
            raise not_served()
        return table
    if target.resource.group == POD_METRICS.group and target.resource.custom is None:
        return resource_metrics.VERBS
    return VERBS if context.verb in target.resource.verbs else {}


def _add_warnings(response: Response, warnings: Sequence[str]) -> None:
    if warnings:
        response.headers += [("Warning", f"299 - {_quoted(text)}") for text in _truncate_warnings(warnings)]


def _truncate_warnings(warnings: Iterable[str]) -> Sequence[str]:
    """Deduplicate and truncate warnings like Kubernetes, because clients reject oversized headers."""
    unique = list(dict.fromkeys(warnings))
    if sum(map(len, unique)) > WARNINGS_LIMIT:
        unique = [text[:WARNING_LIMIT] for text in unique[: WARNINGS_LIMIT // WARNING_LIMIT]]
    return unique


def _quoted(text: str) -> str:
    # Warnings can quote field names from the client, so remove line breaks to keep the header intact.
    text = "".join(letter if letter.isprintable() else " " for letter in text)
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
