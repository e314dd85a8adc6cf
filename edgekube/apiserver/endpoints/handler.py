"""The request handler: from an authenticated request to its response, the same for HTTP and in-process clients."""

import logging
import time
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import msgspec

from edgekube.api import validation
from edgekube.api.errors import (
    BadRequest,
    InternalError,
    MethodNotAllowed,
    NotFound,
    ServiceUnavailable,
    StatusError,
)
from edgekube.api.kinds.metrics_v1beta1 import POD_METRICS
from edgekube.api.warnings import DEPRECATED
from edgekube.apiserver.audit.auditor import AuditContext, Auditor
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.codec import encode_status, yaml_of
from edgekube.apiserver.base.metrics import RequestMetrics
from edgekube.apiserver.base.negotiation import PROTOBUF, YAML, choose, not_acceptable
from edgekube.apiserver.base.offload import Offload, is_large, owner_of
from edgekube.apiserver.base.request import Events, Request, Response
from edgekube.apiserver.base.request_info import (
    RequestInfo,
    RequestTarget,
    not_served,
    parse_path,
    resolve,
    verb_of,
)
from edgekube.apiserver.cache.field_selectors import convert_selector
from edgekube.apiserver.cache.lists import without_item_types
from edgekube.apiserver.cache.watch_stream import close
from edgekube.apiserver.endpoints import resource_metrics, reviews
from edgekube.apiserver.endpoints.converted_selection import selecting
from edgekube.apiserver.endpoints.representation import LISTS, ResponseTransformer
from edgekube.apiserver.endpoints.request_context import (
    WHOLE_OBJECT_SUBRESOURCES,
    ApiServices,
    RequestContext,
    VerbHandler,
)
from edgekube.apiserver.endpoints.request_filters import RequestFilters
from edgekube.apiserver.endpoints.subresources import subresource_of
from edgekube.apiserver.endpoints.verbs import VERBS
from edgekube.apiserver.flowcontrol.dispatcher import FlowDispatcher
from edgekube.apiserver.registry import errors
from edgekube.apiserver.registry.versions import ServedVersion
from edgekube.lib.formats.duration import parse_duration
from edgekube.store.base import StoreUnavailable

log = logging.getLogger(__name__)

WITH_OBJECT = frozenset({"create", "update", "delete", "deletecollection"})
"""Verbs whose body is an object."""
PathHandler = Callable[[Request], Awaitable[Response]]
"""Serves a path that is no resource."""
Serve = Callable[[Request, RequestInfo | None, AccessRequest], Awaitable[Response]]
"""Authorizes and serves a parsed request. Raises StatusError."""
Middleware = Callable[[Serve, Request, RequestInfo | None, AccessRequest], Awaitable[Response]]
"""Runs around every request. It calls its first argument to serve the request on this server."""


@dataclass(frozen=True, slots=True)
class NonResourcePaths:
    """Handlers of paths that are not resources: exact ones first, then by first element (`/openapi/…`)."""

    exact: Mapping[str, PathHandler] = field(default_factory=dict)
    below: Mapping[str, PathHandler] = field(default_factory=dict)

    def find(self, path: str) -> PathHandler | None:
        """Return the handler of `path`."""
        trimmed = path.rstrip("/") or "/"
        return self.exact.get(trimmed) or self.below.get(path.split("/", 2)[1] if "/" in path else "")


class ApiHandler:
    """Authorizes a request, calls the handler of its verb, and encodes the response in the accepted media type."""

    def __init__(
        self,
        services: ApiServices,
        transformer: ResponseTransformer,
        pages: NonResourcePaths,
        metrics: RequestMetrics,
        dispatcher: FlowDispatcher,
        *,
        auditor: Auditor | None = None,
        middleware: Middleware | None = None,
    ) -> None:
        self._dispatcher = dispatcher
        self._auditor = auditor
        self.services = services
        self._transformer = transformer
        self._pages = pages
        self._metrics = metrics
        self.serve: Serve = (
            self.serve_locally if middleware is None else partial(middleware, self.serve_locally)
        )
        self.filters = RequestFilters(dispatcher, metrics, services.authorization, auditor, failure)
        """For requests that somebody else answers."""

    async def answer(self, request: Request) -> Response:
        """Return the response; errors become a `Status`."""
        started = time.perf_counter()
        seat = record = access = None
        try:
            address = parse_path(request.path)
            access = access_of(request, address)
            if "timeout" in request.query and access.verb != "watch":
                _check_timeout(request.query["timeout"])
            if self._auditor is not None:
                record = self._auditor.begin(request, access)
                request.audit_annotations.update(
                    self.services.authorization.audit_annotations(request.user, access)
                )
            seat = self._dispatcher.classify(request.user, access)
            await self._dispatcher.acquire(seat)
            kind = self._metrics.begin(access.verb)
            try:
                response = await self.serve(request, address, access)
            finally:
                self._metrics.end(kind)
                self._dispatcher.release(seat)
        except StatusError as error:
            response = failure(error)
        except RecursionError:
            response = failure(BadRequest("the request is nested too deeply"))
        except Exception:
            # One broken request must not end the connection without an answer.
            log.exception("%s %s", request.method, request.path)
            response = failure(InternalError("Internal error occurred: see the server's log"))
        if seat is not None:
            response.headers += seat.headers
        if record is not None:
            response.headers.append(("Audit-Id", record.id))
            record.stage("ResponseComplete" if response.events is None else "ResponseStarted", response)
            if response.events is not None:
                response.events = _noted(response.events, record)
        self._metrics.count(access, response.code, time.perf_counter() - started)
        return response

    def begin_audit(self, request: Request, address: RequestInfo | None) -> AuditContext | None:
        """Begin the audit events of a request that is not served by `answer`; raises MethodNotAllowed."""
        return None if self._auditor is None else self._auditor.begin(request, access_of(request, address))

    def audit_unauthenticated(self, request: Request, error: StatusError) -> None:
        """Audit a request that failed to authenticate."""
        with suppress(MethodNotAllowed):
            record = self.begin_audit(request, parse_path(request.path))
            if record is not None:
                record.stage("ResponseStarted", failure(error))

    async def dispatch(self, request: Request) -> Response:
        """Return the response of a successful request; raises StatusError."""
        address = parse_path(request.path)
        return await self.serve(request, address, access_of(request, address))

    async def serve_locally(
        self, request: Request, address: RequestInfo | None, access: AccessRequest
    ) -> Response:
        """Authorize and answer a request from this server's caches; raises StatusError."""
        if address is None:
            return await self._page(request, access)
        context = self.context_of(request, address, access)
        serve = self._server_of(context, address)
        if request.body:
            large = is_large(request.body, request.headers.get("content-type", ""))
            context.offload = Offload(self.services.workers, owner_of(request.user), large)
            if large and context.verb in WITH_OBJECT:
                context.sent = await context.offload.run(context.tree)
        try:
            view = self.services.versions.of(context.target.row)
            response = await (serve(context) if view is None else _viewed(context, view, serve))
        except StoreUnavailable as error:
            raise ServiceUnavailable(f"the store does not answer: {error}", retry_after=1) from error
        if context.media.transform:
            response = await self._transformer.present(context, response)
        elif context.verb in LISTS and not (context.target.row.custom or request.is_in_process):
            response = await without_item_types(response, context.target.row)
        if context.media.type == YAML and response.events is None:
            text = await self.services.workers.run(owner_of(request.user), lambda: yaml_of(response.body))
            response.body = text
            response.content_type = YAML
        elif context.media.type == PROTOBUF:
            response = await _in_protobuf(context, response)
        if context.warnings:
            response.headers += [("Warning", f"299 - {_quoted(text)}") for text in _cut(context.warnings)]
        return response

    def context_of(
        self, request: Request, address: RequestInfo, access: AccessRequest | None = None
    ) -> RequestContext:
        """Resolve and authorize a request; raises Forbidden, NotFound, NotAcceptable."""
        access = access or access_of(request, address)
        verb = access.verb
        self.services.authorization.require(request.user, access)
        media = choose(request.headers.get("accept", ""))
        entry = reviews.by_path(address.group, address.version, address.plural)
        if entry is not None and media.transform and "create" in entry.verbs:
            # What is only asked has no metadata that could be shown instead.
            raise not_acceptable()
        if entry is not None and address.namespace and not entry.row.namespaced:
            raise not_served()
        if entry is not None:
            target = RequestTarget(entry.row, address.namespace, address.name, address.subresource)
        else:
            target = resolve(self.services.scheme, address)
        custom = target.row.custom
        told = custom.deprecation if custom else DEPRECATED.get((address.group, address.plural))
        return RequestContext(self.services, request, verb, target, media, [told] if told else [])

    def _server_of(self, context: RequestContext, address: RequestInfo) -> VerbHandler:
        target = context.target
        everywhere = target.row.namespaced and not target.namespace
        if address.rest or (everywhere and target.name):
            raise not_served()
        serve = (
            None if everywhere and context.verb in NEED_NAMESPACE else _table_of(context).get(context.verb)
        )
        if serve is None:
            raise MethodNotAllowed("the server does not allow this method on the requested resource")
        return serve

    async def _page(self, request: Request, access: AccessRequest) -> Response:
        self.services.authorization.require(request.user, access)
        page = self._pages.find(request.path)
        if page is None:
            raise NotFound("the server could not find the requested resource")
        return await page(request)


def _check_timeout(text: str) -> None:
    """Raise BadRequest unless `?timeout=` is one of Go's durations."""
    try:
        parse_duration(text.lstrip("+-")[:64] if text else "0")
    except ValueError as error:
        why = f'invalid timeout specified in the request URL - time: invalid duration "{text}"'
        raise BadRequest(why) from error


async def _noted(events: Events, record: AuditContext) -> Events:
    """Yield a watch's events; its end is noted as well."""
    try:
        async for batch in events:
            yield batch
    finally:
        await close(events)
        record.stage("ResponseComplete", Response())


def access_of(request: Request, address: RequestInfo | None) -> AccessRequest:
    """
    Return the authorization attributes of a request; raises MethodNotAllowed.

    A list or watch that can only find one name counts as a request for that name, so that `resourceNames` allow it.
    """
    if address is None:
        return AccessRequest(verb=request.method.lower(), path=request.path)
    access = AccessRequest(
        verb=verb_of(request.method, address, request.query),
        group=address.group,
        plural=address.plural,
        subresource=address.subresource,
        namespace=address.namespace,
        name=address.name,
        fields=request.query.get("fieldSelector", ""),
    )
    if address.name or not access.fields or access.verb == "create":
        return access
    return msgspec.structs.replace(access, name=access.selected("metadata.name"))


WARNINGS_LIMIT = 4096
WARNING_LIMIT = 256
"""Characters of all warnings of an answer, and of one of them when those are too many."""


async def _in_protobuf(context: RequestContext, response: Response) -> Response:
    await context.services.workers.import_module("edgekube.apiserver.endpoints.protobuf")
    from edgekube.apiserver.endpoints import protobuf  # noqa: PLC0415 - its tables are only for those who ask

    fallback = context.media.fallback
    if response.events is None:
        return await protobuf.answer(response, fallback=fallback)
    row = context.target.row
    if context.media.transform or protobuf.encodable(row.api_version, row.kind):
        response.events = protobuf.events(response.events)
        response.content_type = protobuf.STREAM
    elif not fallback:
        raise not_acceptable()
    return response


async def _viewed(context: RequestContext, view: ServedVersion, serve: VerbHandler) -> Response:
    """Serve a version through the one that is stored."""
    shown = context.target
    context.view = view
    whole = shown.subresource in WHOLE_OBJECT_SUBRESOURCES
    if whole and context.verb in {"create", "update"}:
        tree = context.tree()
        strictness = context.query.get("fieldValidation", "")
        normalise = context.services.codec.normalise
        run = context.offload.run
        found = await run(normalise, tree, view.row, strictness, context.warnings)
        causes = await run(validation.create_as, view.row, found.tree) if context.verb == "create" else ()
        if wrong := (*found.missing, *causes):
            name = shown.name or (found.tree.get("metadata") or {}).get("name", "")
            raise errors.invalid(view.row.kind, view.row.group, name, wrong)
        context.sent = await view.stored(found.tree)
    context.target = msgspec.structs.replace(shown, row=view.storage)
    if chosen := context.query.get("fieldSelector"):
        serve = selecting(view, context.verb, selector=chosen) or serve
        query = {**context.query, "fieldSelector": convert_selector(view.row, chosen)}
        context.request = msgspec.structs.replace(context.request, query=query)
    try:
        response = await serve(context)
    finally:
        context.target = shown
    if response.events is not None:
        response.events = view.events(response.events)
    elif context.verb in LISTS:
        response = await view.listed(response)
    elif whole:
        response.body = await view.body(response.body)
    return response


NEED_NAMESPACE = frozenset({"create", "deletecollection"})


def _table_of(context: RequestContext) -> Mapping[str, VerbHandler]:
    """Return what serves the verbs of the exchange's target."""
    target = context.target
    entry = reviews.by_path(target.row.group, target.row.version, target.row.plural)
    if entry is not None:
        return entry.verbs
    if target.subresource:
        table = subresource_of(target)
        if table is None:
            raise not_served()
        return table
    if target.row.group == POD_METRICS.group and target.row.custom is None:
        return resource_metrics.VERBS
    return VERBS if context.verb in target.row.verbs else {}


def failure(error: StatusError) -> Response:
    """Return an error as its `Status`."""
    headers = [("Retry-After", str(error.retry_after))] if error.retry_after else []
    return Response(code=error.code, body=encode_status(error.tree()), headers=headers)


def _cut(warnings: Iterable[str]) -> Sequence[str]:
    """Return warnings once each, cut as Kubernetes cuts them: clients refuse answers of endless headers."""
    found = list(dict.fromkeys(warnings))
    if sum(map(len, found)) > WARNINGS_LIMIT:
        found = [text[:WARNING_LIMIT] for text in found[: WARNINGS_LIMIT // WARNING_LIMIT]]
    return found


def _quoted(text: str) -> str:
    # Names of unknown fields are the client's own text: no line may end within a header.
    text = "".join(letter if letter.isprintable() else " " for letter in text)
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"') + '"'
