"""Keeps an API server consistent with the other servers that share its datastore.

Before a server handles a request, it waits until the other servers' writes are visible. It forwards some
requests to the elected leader server.

The leader allocates cluster IPs and node ports in its memory. It stores them with fenced writes, which fail
if it is no longer the leader. Two servers therefore never allocate the same value, and a Service needs no
more writes than with one server.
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
from edgekube.apiserver.endpoints.handler import ApiHandler, Serve
from edgekube.apiserver.endpoints.request_context import ApiServices
from edgekube.apiserver.endpoints.request_filters import failure
from edgekube.apiserver.store.base import StoreUnavailable
from edgekube.apiserver.store.peers import PeerConnection, PeerMethods
from edgekube.apiserver.store.replicated import ReplicatedStore

READS = frozenset({"get", "list", "watch"})
HEALTH_RESOURCES = frozenset({("", "componentstatuses"), ("edgekube.io", "problems")})
"""The resources that must also be readable while etcd is unavailable."""
DEFINITION_TRIES = 20
DEFINITION_SECONDS = 0.05
"""The interval between checks for a custom resource that another server may already serve."""


class _ForwardedResponse(msgspec.Struct, frozen=True):
    code: int
    body: bytes
    content_type: str
    headers: list[tuple[str, str]]
    audit_annotations: dict[str, str]
    audit_reference: dict[str, str]


class ReplicationMiddleware:
    """Keeps this API server consistent with the other servers that share its datastore.

    Most API requests wait until the other servers' writes are visible on this server. Some requests are
    forwarded to the elected leader server.

    The `catch_up` argument is a function that returns the datastore's current revision, or raises
    StoreUnavailable.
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
        """Serve an API request on this server, or forward it to the elected leader server.

        Raises:
            StatusError: The request failed.
        """
        try:
            if address is not None and _must_catch_up(request, access):
                await self._refresh(address)
            if address is not None and _is_for_leader(access):
                return await self._serve_on_leader(serve_locally, request, address, access)
            return await serve_locally(request, address, access)
        except StoreUnavailable as error:
            raise ServiceUnavailable(str(error)) from error
        except ServiceUnavailable as error:
            # Omit Retry-After, because client-go would repeat a write that may have succeeded.
            if isinstance(error.__cause__, StoreUnavailable):
                raise ServiceUnavailable(error.message) from error
            raise

    async def _refresh(self, address: RequestInfo) -> None:
        """Wait until this server's watch caches contain every write acknowledged by any server."""
        revision = await self._catch_up()
        resource = await self._storage_resource(address)
        if resource is not None and self._store.is_volatile(prefix_of(resource)):
            revision = await self._store.sync()
        # During shutdown, connections stay open after the caches stop, until the last writes finish.
        if not self._caches.is_following:
            raise ServiceUnavailable("this server is shutting down", retry_after=1)
        if resource is not None:
            self._caches.record_progress(resource, revision)

    async def _storage_resource(self, address: RequestInfo) -> AnyResource | None:
        for _ in range(DEFINITION_TRIES):
            with suppress(NotFound):
                resource = resolve(self._services.scheme, address).resource
                view = self._services.versions.of(resource)
                return resource if view is None else view.storage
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
        self._services.authorization.authorize(request, access)
        leader = await self._store.leader()
        if not isinstance(leader, PeerConnection):
            with self._store.durable.fenced(leader.token):
                return await serve_locally(request, address, access)
        if self._store.durable.is_fenced:
            raise StoreUnavailable(
                "cannot serve the request: this server is no longer the leader of the control plane"
            )
        plain = msgspec.structs.replace(
            request, query=dict(request.query), headers=dict(request.headers), is_in_process=False
        )
        answer = await leader.call("request", plain, returns=_ForwardedResponse)
        request.audit_annotations.update(answer.audit_annotations)
        request.audit_reference.update(answer.audit_reference)
        if answer.code >= 400:
            raise from_tree(msgspec.json.decode(answer.body))
        return Response(
            code=answer.code, body=answer.body, content_type=answer.content_type, headers=answer.headers
        )


def forwarding_methods(handler: ApiHandler) -> PeerMethods:
    """Return the server-to-server RPC method that handles forwarded API requests.

    The method passes each request from another server to `handler`. It writes no audit event, because the
    server that received the request from the client does that.
    """

    async def serve(_peer: PeerConnection, request: Request) -> _ForwardedResponse:
        try:
            response = await handler.dispatch(request)
        except StatusError as error:
            response = failure(error)
        return _ForwardedResponse(
            response.code,
            response.body,
            response.content_type,
            response.headers,
            request.audit_annotations,
            request.audit_reference,
        )

    return {"request": (Request, serve)}


def _must_catch_up(request: Request, access: AccessRequest) -> bool:
    """Return True if a request must wait until other servers' writes are visible on this server.

    Write requests from controllers in this process do not wait, because those controllers read their state
    from this server's watch caches.

    A condition in the write's own etcd transaction cannot replace the wait. etcd cannot check that no key in
    a range was deleted, and a request can call webhooks or issue a token without writing to etcd at all.
    """
    if access.verb in READS:
        return (
            request.query.get("resourceVersion") != "0"
            and (access.group, access.plural) not in HEALTH_RESOURCES
        )
    return not request.is_in_process


def _is_for_leader(access: AccessRequest) -> bool:
    if access.verb in READS:
        return access.verb == "get" and access.subresource == "history"
    return (access.group, access.plural) == ("", "services")
