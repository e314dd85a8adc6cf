"""Serve the web dashboard, which runs on every server and is designed for phones.

The dashboard's port is open only while a sign-in URL is valid or a user is signed in.
"""

import asyncio
import socket
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from typing import Annotated

import msgspec
from aiohttp import web

from edgekube.api.errors import ServiceUnavailable, StatusError, TooManyRequests
from edgekube.api.kinds.edgekube_v1 import BOARDS
from edgekube.apiserver.base.authorization import AccessRequest, forbidden_error
from edgekube.apiserver.base.offload import owner_of
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.routes import (
    Audience,
    Route,
    json_body,
    json_response,
)
from edgekube.apiserver.base.user import DASHBOARD_USER_NAME, MASTERS, UNKNOWN_USER, User
from edgekube.apiserver.server import ApiServer
from edgekube.apiserver.serving.connection_limits import ConnectionLimits
from edgekube.apiserver.serving.listener import Listener
from edgekube.apiserver.serving.reauthorization import origin_of
from edgekube.apiserver.serving.server import head_of
from edgekube.client.kubeconfig import ClientConfig
from edgekube.client.typed import Client
from edgekube.config.options import ServerOptions
from edgekube.config.paths import CLUSTER_NAME_PATH, DASHBOARD_LINK_PATH, ServerPaths
from edgekube.lib import pki
from edgekube.lib.aio import wait_for_event
from edgekube.lib.net.hosts import socket_family, url_host
from edgekube.lib.net.tls import empty_context
from edgekube.lib.process.machine_memory import machine_memory_bytes
from edgekube.lib.supervisor import Component, supervise
from edgekube.lib.tasks import TaskGroup
from edgekube.server.dashboards.web.gateway import PageGateway
from edgekube.server.dashboards.web.stored_sessions import StoredSessions
from edgekube.server.dashboards.web.upstream import ApiUpstream
from edgekube.server.security.certificate_renewal import load_server_certificate
from edgekube.server.security.credentials import Credentials

POLL_SECONDS = 60.0
OPEN_TIMEOUT_SECONDS = 5.0
LOOPBACK = {"0.0.0.0": "127.0.0.1", "::": "::1"}
PAGE_USER = User(DASHBOARD_USER_NAME, (MASTERS,))
"""The user that stores the sessions and impersonates the signed-in users."""
LIST_BOARDS = AccessRequest(verb="list", group=BOARDS.group, plural=BOARDS.plural)
LIST_ALL_PODS = AccessRequest(verb="list", plural="pods")
GIB = 1 << 30
TOTAL_PER_GIB = 128
"""The connections of all users, for each GiB of memory. An open page needs about 15.

One user, or all ServiceAccounts of one namespace, can have half of those that the others are not using.
"""


class UpstreamLimit:
    """Counts the dashboard's connections to the API server. Members of `system:masters` are not counted.

    Both ends of such a connection are in the server's process, and one request from a browser can open
    several. The API server can close its own end, but that does not free the buffers of a stalled browser.
    """

    def __init__(self, memory_bytes: int) -> None:
        self._total_limit = max(memory_bytes, GIB) * TOTAL_PER_GIB // GIB
        self._by_owner: Counter[str] = Counter()

    @contextmanager
    def reserve(self, user: User, connections: int) -> Iterator[None]:
        """Count connections for a user until the `with` block exits.

        Raises:
            TooManyRequests: The connections would exceed a limit.
        """
        owner = owner_of(user)
        count = 0 if MASTERS in user.groups else connections
        if count and self._by_owner[owner] + count > self._total_limit - self._by_owner.total() - count:
            raise TooManyRequests(
                "the dashboard has too many open requests for the memory of this server. Close some pages"
            )
        self._by_owner += Counter({owner: count})
        try:
            yield
        finally:
            self._by_owner -= Counter({owner: count})


class _LinkRequest(msgspec.Struct, frozen=True):
    namespace: Annotated[str, msgspec.Meta(max_length=63)] = ""


class DashboardPage:
    """Serves the web dashboard on its own port, using the API server's certificate.

    Unlike the API port, this port does not request a client certificate from browsers. `address` is a
    function that returns the address at which users reach this server.
    """

    name = "dashboard-page"

    def __init__(
        self, api: ApiServer, options: ServerOptions, *, secret: Credentials, address: Callable[[], str]
    ) -> None:
        self._address = address
        self._api = api
        self._options = options
        self._paths = ServerPaths(options.data_dir)
        host = next((LOOPBACK.get(each, each) for each in options.bind), "127.0.0.1")
        self._access = ClientConfig(
            server=f"https://{url_host(host)}:{options.port}",
            server_name="localhost",
            authority=secret.authorities.server.certificate,
            token=api.loopback_token(PAGE_USER),
        )
        client = Client(api.local(PAGE_USER))
        # A session does not record which CA issued its certificate. Its key therefore depends on all
        # accepted CAs, so that a session from the overlap of a CA rotation ends together with the old CA.
        key = secret.service_account_key + secret.trusted("client")
        self._sessions = StoredSessions(
            client, self._access, key=key, is_valid=api.http.reauthorizer.is_valid
        )
        self._upstream_limit = UpstreamLimit(machine_memory_bytes())
        self._changed = asyncio.Event()
        self._open = asyncio.Event()
        self._failure = "the dashboard is still starting"
        self._sessions.informer.subscribe(lambda _old, _new: self._changed.set())

    def routes(self) -> tuple[Route, ...]:
        """Return the API routes that `edgekube dashboard` calls."""
        users = Audience.AUTHENTICATED
        return (
            Route("POST", DASHBOARD_LINK_PATH, handler=self.handle_link_request, allow=users),
            Route("GET", CLUSTER_NAME_PATH, handler=self._handle_name_request, allow=users),
        )

    async def _handle_name_request(self, _request: Request) -> Response:
        return json_response({"name": self._options.cluster})

    async def handle_link_request(self, request: Request) -> Response:
        """Create a sign-in URL for the web dashboard, for the user who sent the HTTP request."""
        return json_response(await self._link(request))

    async def _link(self, request: Request) -> Mapping[str, object]:
        user = request.user
        # HTTP strips whitespace around header values, so " admin" would be impersonated as "admin".
        if any(text != text.strip() or not text.isprintable() for text in (user.name, *user.groups)):
            raise forbidden_error(user, LIST_BOARDS)
        namespace = self._authorize(request)
        port = self._options.dashboard_port
        if not port:
            raise ServiceUnavailable(
                "the dashboard is disabled. On the server, run: sudo edgekube config unset dashboard-port"
            )
        code = await self._sessions.create_link(
            user.name, user.groups, origin=origin_of(request), namespace=namespace
        )
        if not await wait_for_event(self._open, OPEN_TIMEOUT_SECONDS):
            raise ServiceUnavailable(
                "cannot create a dashboard login URL because the server does not listen on "
                f"--dashboard-port {port}: {self._failure}"
            )
        fingerprint = pki.fingerprint((self._paths.tls / "apiserver.crt").read_bytes())
        return {"code": code, "address": self._address(), "port": port, "fingerprint": fingerprint}

    def _authorize(self, request: Request) -> str:
        """Check that the user may view the whole cluster, or the namespace that the request names.

        Returns:
            The namespace, or "" if the user may view the whole cluster or the pods of all namespaces.

        Raises:
            Forbidden: The user may view neither.
        """
        authorization = self._api.services.authorization
        namespace = json_body(request, _LinkRequest).namespace if request.body else ""
        if authorization.allows(request.user, LIST_BOARDS):
            return ""
        list_pods = AccessRequest(verb="list", plural="pods", namespace=namespace)
        authorization.require(request.user, list_pods if namespace else LIST_BOARDS)
        # Such a user could otherwise get a further limit on links for each name that it makes up.
        return "" if authorization.allows(request.user, LIST_ALL_PODS) else namespace

    async def run(self) -> None:
        """Keep the web dashboard's port open while a sign-in URL or a user session exists.

        This runs until canceled.
        """
        if self._options.dashboard_port:
            await supervise(
                Component("sessions", self._sessions.informer.run), Component("http", self._serve_on_demand)
            )

    async def _serve_on_demand(self) -> None:
        await self._sessions.informer.synced.wait()
        while True:
            self._changed.clear()
            if await self._is_needed():
                try:
                    with ExitStack() as stack:
                        await self._serve(
                            [stack.enter_context(self._listen(each)) for each in self._options.bind]
                        )
                except OSError as error:
                    self._failure = error.strerror or str(error)
            await wait_for_event(self._changed, POLL_SECONDS)

    async def _is_needed(self) -> bool:
        with suppress(StatusError):
            await self._sessions.prune()
        return len(self._sessions.informer) > 0

    def _listen(self, address: str) -> socket.socket:
        family = socket_family(address)
        return socket.create_server(
            (address, self._options.dashboard_port), family=family, dualstack_ipv6=address == "::"
        )

    async def _serve(self, sockets: list[socket.socket]) -> None:
        context = empty_context(is_server=True)
        limits = ConnectionLimits()
        options = self._options
        load_server_certificate(context, self._paths)
        async with ApiUpstream(self._access) as upstream, TaskGroup() as group:
            gateway = PageGateway(
                upstream,
                self._sessions,
                port=options.dashboard_port,
                facts={
                    "title": options.cluster,
                    "server": f"https://{url_host(self._address())}:{options.port}",
                },
                audit=self._audit,
                admit=partial(self._admit, limits=limits),
            )
            listener = group.create_task(Listener(gateway.protocols, limits).run(sockets, context))
            self._open.set()
            try:
                # Keep serving for one more interval after the last session ends, so that its browser finds
                # out that it is signed out.
                while await self._is_needed() or await self._is_needed_after_delay():
                    await asyncio.sleep(POLL_SECONDS)
                    load_server_certificate(context, self._paths)
            finally:
                self._open.clear()
                group.cancel(listener)
                await gateway.protocols.shutdown(0.1)

    @contextmanager
    def _admit(
        self, request: web.BaseRequest, session: ClientConfig, connections: int, *, limits: ConnectionLimits
    ) -> Iterator[None]:
        user = User(session.impersonate, tuple(session.impersonate_groups))
        self._api.http.budget.admit(request.protocol, user)
        limits.authenticated(request.transport, user)
        with self._upstream_limit.reserve(user, connections):
            yield

    def _audit(self, raw: web.BaseRequest, session: ClientConfig | None, error: StatusError | None) -> None:
        user = User(session.impersonate, tuple(session.impersonate_groups)) if session else UNKNOWN_USER
        request = head_of(raw).to_request(user)
        if error is not None:
            self._api.handler.filters.reject(request, error)
        else:
            with self._api.handler.filters.recording(request) as in_flight:
                in_flight.complete(Response())

    async def _is_needed_after_delay(self) -> bool:
        await asyncio.sleep(POLL_SECONDS)
        return await self._is_needed()
