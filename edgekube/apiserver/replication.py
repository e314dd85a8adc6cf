"""
What an API server does because there are others: it catches up before it answers, and passes some requests on.

Cluster IPs and node ports are allocated in the leader's memory, by fenced writes: so no two servers draw the
same, and a Service costs no more writes than with one server.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import msgspec

from edgekube.api.errors import NotFound, ServiceUnavailable, StatusError, from_tree
from edgekube.api.kinds.apiextensions_v1 import CUSTOM_RESOURCE_DEFINITIONS
from edgekube.api.resource import AnyResource
from edgekube.apiserver.base.authorization import AccessRequest
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.request_info import RequestInfo, resolve
from edgekube.apiserver.cache.store_keys import prefix_of
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.endpoints.handler import ApiHandler, Serve, failure
from edgekube.apiserver.endpoints.request_context import ApiServices
from edgekube.store.base import StoreUnavailable
from edgekube.store.peers import PeerConnection, PeerMethods
from edgekube.store.replicated import ReplicatedStore

READS = frozenset({"get", "list", "watch"})
DEFINITION_TRIES = 20
DEFINITION_SECONDS = 0.05
"""How long a custom resource that another server serves already is waited for."""


class _ForwardedResponse(msgspec.Struct, frozen=True):
    code: int
    body: bytes
    content_type: str
    headers: list[tuple[str, str]]
    audit_annotations: dict[str, str]


class ReplicationMiddleware:
    """Waits for other servers' writes before a request is served, and forwards some requests to the leader.

    `catch_up` returns the store's current revision, or raises StoreUnavailable.
    """

    def __init__(
        self,
        services: ApiServices,
        caches: WatchCaches,
        *,
        store: ReplicatedStore,
        catch_up: Callable[[], Awaitable[int]],
    ) -> None:
        self._services = services
        self._caches = caches
        self._store = store
        self._catch_up = catch_up

    async def __call__(
        self, serve_locally: Serve, request: Request, address: RequestInfo | None, access: AccessRequest
    ) -> Response:
        """Return the response to a successful request. Raises StatusError."""
        try:
            if address is not None and _must_catch_up(request, access):
                await self._refresh(address)
            if address is not None and _is_for_leader(access):
                return await self._serve_on_leader(serve_locally, request, address, access)
            return await serve_locally(request, address, access)
        except StoreUnavailable as error:
            raise ServiceUnavailable(str(error)) from error
        except ServiceUnavailable as error:
            # Without Retry-After: client-go would repeat a write that may have happened.
            if isinstance(error.__cause__, StoreUnavailable):
                raise ServiceUnavailable(error.message) from error
            raise

    async def _refresh(self, address: RequestInfo) -> None:
        """Wait until the caches show every write that any server has acknowledged."""
        revision = await self._catch_up()
        row = await self._stored_row(address)
        if row is not None and self._store.is_volatile(prefix_of(row)):
            revision = await self._store.sync()
        # Connections outlive the caches, until the last writes are finished.
        if not self._caches.is_following:
            raise ServiceUnavailable("this server is shutting down", retry_after=1)
        if row is not None:
            self._caches.record_progress(row, revision)

    async def _stored_row(self, address: RequestInfo) -> AnyResource | None:
        for _ in range(DEFINITION_TRIES):
            with suppress(NotFound):
                row = resolve(self._services.scheme, address).row
                view = self._services.versions.of(row)
                return row if view is None else view.storage
            if (
                self._caches.of(CUSTOM_RESOURCE_DEFINITIONS).get("", f"{address.plural}.{address.group}")
                is None
            ):
                break
            await asyncio.sleep(DEFINITION_SECONDS)
        return None

    async def _serve_on_leader(
        self, serve_locally: Serve, request: Request, address: RequestInfo, access: AccessRequest
    ) -> Response:
        self._services.authorization.require(request.user, access)
        leader = await self._store.leader()
        if not isinstance(leader, PeerConnection):
            with self._store.durable.fenced(leader.token):
                return await serve_locally(request, address, access)
        if self._store.durable.is_fenced:
            raise StoreUnavailable("this server is no longer the leader")
        plain = msgspec.structs.replace(
            request, query=dict(request.query), headers=dict(request.headers), is_in_process=False
        )
        answer = await leader.call("request", plain, returns=_ForwardedResponse)
        request.audit_annotations.update(answer.audit_annotations)
        if answer.code >= 400:
            raise from_tree(msgspec.json.decode(answer.body))
        return Response(
            code=answer.code, body=answer.body, content_type=answer.content_type, headers=answer.headers
        )


def forwarding_methods(handler: ApiHandler) -> PeerMethods:
    """Return the peer methods through which `handler` serves the requests that other servers forward."""

    async def serve(_peer: PeerConnection, request: Request) -> _ForwardedResponse:
        try:
            response = await handler.dispatch(request)
        except StatusError as error:
            response = failure(error)
        return _ForwardedResponse(
            response.code, response.body, response.content_type, response.headers, request.audit_annotations
        )

    return {"request": (Request, serve)}


def _must_catch_up(request: Request, access: AccessRequest) -> bool:
    """Controllers' writes need not: what they know came from these very caches."""
    if access.verb in READS:
        return request.query.get("resourceVersion") != "0" and access.plural != "componentstatuses"
    return not request.is_in_process


def _is_for_leader(access: AccessRequest) -> bool:
    if access.verb in READS:
        return access.verb == "get" and access.subresource == "history"
    return (access.group, access.plural) == ("", "services")
