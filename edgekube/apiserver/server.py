"""Assembles the API server from storage, the registry, admission, authorization and the HTTP server."""

import asyncio
import secrets
import socket
import ssl
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from ipaddress import IPv4Network, IPv6Network

from edgekube.api.edge.problems import ProblemList
from edgekube.api.kinds.core_v1 import SERVICES
from edgekube.api.podsecurity.policy import Policy
from edgekube.api.resource import AnyResource
from edgekube.api.schema import Schemas
from edgekube.api.scheme import ALTERNATE_VERSIONS, Scheme
from edgekube.apiserver.admission.podsecurity.plugin import Exemptions, PodSecurity
from edgekube.apiserver.admission.service_addresses import (
    ServiceAddressAllocation,
)
from edgekube.apiserver.admission.webhook_client import WebhookClient
from edgekube.apiserver.admission_plugins import admission_chain
from edgekube.apiserver.aggregation.autoregister import AutoRegistrationController
from edgekube.apiserver.aggregation.availability import AvailabilityProber
from edgekube.apiserver.aggregation.controller import ApiServiceController
from edgekube.apiserver.aggregation.extension_server import FrontProxy
from edgekube.apiserver.apiextensions.controller import CrdController
from edgekube.apiserver.apiextensions.conversion import webhook_converter
from edgekube.apiserver.audit.auditor import Auditor
from edgekube.apiserver.authn.authenticator import Authenticator, AuthenticatorChain
from edgekube.apiserver.authn.certificates import CertificateAuthenticator
from edgekube.apiserver.authn.node_certificates import BoardAuthenticator
from edgekube.apiserver.authn.service_accounts import ServiceAccountTokenConfig, ServiceAccountTokens
from edgekube.apiserver.authn.tokens import BootstrapTokenAuthenticator, StaticTokenAuthenticator
from edgekube.apiserver.base.admission_metrics import AdmissionMetrics
from edgekube.apiserver.base.authorization import Authorizer, AuthorizerChain, BuiltInAuthorizer
from edgekube.apiserver.base.codec import Codec
from edgekube.apiserver.base.denials import Denials
from edgekube.apiserver.base.metrics import RequestMetrics
from edgekube.apiserver.base.user import User
from edgekube.apiserver.cache.watch_caches import WatchCaches
from edgekube.apiserver.dialer.service_dialer import ServiceDialer
from edgekube.apiserver.discovery import non_resource_paths
from edgekube.apiserver.discovery.documents import Discovery
from edgekube.apiserver.discovery.priorities import METRICS_API_SERVICE
from edgekube.apiserver.endpoints import virtual_resources
from edgekube.apiserver.endpoints.handler import ApiHandler, Middleware, NonResourcePaths
from edgekube.apiserver.endpoints.list_watch import ListWatch
from edgekube.apiserver.endpoints.representation import ResponseTransformer
from edgekube.apiserver.endpoints.request_context import ApiServices
from edgekube.apiserver.endpoints.request_filters import RequestFilters
from edgekube.apiserver.flowcontrol.dispatcher import TOTAL_SEATS, FlowDispatcher
from edgekube.apiserver.in_process import InProcessTransport
from edgekube.apiserver.ipallocator.cluster_ips import ClusterIpAllocator
from edgekube.apiserver.ipallocator.ip_addresses import AddressRegistry
from edgekube.apiserver.ipallocator.service_cidrs import ServiceCidrController
from edgekube.apiserver.node.authorizer import NodeAuthorizer
from edgekube.apiserver.openapi import OpenApiHandler
from edgekube.apiserver.rbac.authorizer import RbacAuthorizer
from edgekube.apiserver.registry.registry import Registry
from edgekube.apiserver.registry.storage import ObjectStorage
from edgekube.apiserver.registry.strategies.leases import renew_held_leases
from edgekube.apiserver.registry.versions import VersionRegistry
from edgekube.apiserver.registry.write_pacing import WritePacing
from edgekube.apiserver.serving.listener import Listener
from edgekube.apiserver.serving.server import HttpServer
from edgekube.apiserver.store.base import Store, StoreError
from edgekube.apiserver.upstreams import SummarySource, UpstreamRouter
from edgekube.client.base import ApiTransport
from edgekube.client.control.object_errors import ObjectErrors
from edgekube.lib.clock import utcnow
from edgekube.lib.json_types import JsonObject
from edgekube.lib.metrics import Collector, MetricFamily, Sample, build_info
from edgekube.lib.supervisor import Component, LoopGroup, Restart, supervise
from edgekube.lib.time_budget import TimeBudget
from edgekube.protocol.base import StreamGateway


@dataclass(frozen=True, slots=True, kw_only=True)
class ApiServerConfig:
    """The configuration of the API server."""

    service_cidr: str = "10.43.0.0/16"
    node_ports: tuple[int, int] = (30000, 32767)
    external_ips: tuple[IPv4Network | IPv6Network, ...] = ()
    """The CIDRs that the externalIPs of a Service must be in."""
    external_cloud: bool = False
    """Whether a vendor's cloud controller manager runs in the cluster."""
    reserved_ports: frozenset[int] = frozenset()
    """The ports that servers listen on, which are never allocated as node ports."""
    pod_security_default: str = "privileged"
    """The Pod Security level for enforce, audit and warn in namespaces that have no label for that mode."""
    pod_security_exempt: frozenset[str] = frozenset()
    """The namespaces in which Pod Security does not apply."""
    version: str = "v1.37.0+edgekube"
    tokens: Mapping[str, User] = field(default_factory=dict)
    """The users by static bearer token."""
    account_tokens: ServiceAccountTokenConfig | None = None
    """The signing configuration for ServiceAccount tokens. None disables these tokens."""
    trusted: frozenset[str] = frozenset()
    """The names of users with all permissions. Any valid client certificate with such a name gets them."""
    auditor: Auditor | None = None
    """The auditor for HTTP requests. None disables the audit log."""
    seats: int = TOTAL_SEATS
    """The maximum number of concurrent requests across all limited priority levels."""
    authenticators: tuple[Authenticator, ...] = ()
    """Additional authenticators, which run after client certificates and static tokens."""
    anonymous: bool = True
    """Whether requests without credentials are treated as anonymous instead of being rejected."""
    authorizers: tuple[Authorizer, ...] = ()
    """Additional authorizers, which run after the built-in ones."""
    front_proxy: FrontProxy | None = None
    """The credentials that this server presents to extension API servers. None means no credentials."""
    is_replicated: bool = False
    """Whether other servers share the store. See the `replication` module."""
    register_metrics_api: bool = True
    """Whether the server creates the APIService for metrics.k8s.io. If not, metrics-server can create it."""


MiddlewareFactory = Callable[[ApiServices, WatchCaches], Middleware]


@dataclass(frozen=True, slots=True, kw_only=True)
class Monitoring:
    """Health checks and metrics that other components publish through the API server."""

    readiness: Mapping[str, Callable[[], bool]] = field(default_factory=dict)
    """Checks for /readyz and /healthz, by name. They replace built-in checks of the same name."""
    components: Mapping[str, Callable[[], Awaitable[str]]] = field(default_factory=dict)
    """Checks for ComponentStatuses, by name. Each returns an error message, or "" if it is healthy."""
    collectors: Sequence[Collector] = ()
    """Sources for /metrics."""
    problems: Callable[[], Awaitable[ProblemList]] = lambda: asyncio.sleep(0, ProblemList())
    """The source of the Problems resource."""
    write_failure: Callable[[], str] = lambda: ""
    """Returns why the store cannot be written, or "" if no fault is known."""


class ApiServer:
    """The Kubernetes API server.

    The `run` method maintains the watch caches and runs the built-in controllers. The `serve` method handles
    HTTP requests on sockets.

    Add handlers outside the Kubernetes API to the `routes` attribute. The `middleware` argument creates a
    wrapper around every request, which a multi-server control plane needs to keep its servers consistent.
    Such a control plane also needs `pacing`.
    """

    def __init__(
        self,
        store: Store,
        schemas: Schemas,
        config: ApiServerConfig,
        *,
        gateway: StreamGateway | None = None,
        summaries: SummarySource = lambda _node: None,
        scheme: Scheme | None = None,
        middleware: MiddlewareFactory | None = None,
        pacing: WritePacing | None = None,
        monitoring: Monitoring | None = None,
    ) -> None:
        self.config = config
        self._monitoring = monitoring or Monitoring()
        self.scheme = scheme or Scheme()
        self.ready = asyncio.Event()
        self.errors = ObjectErrors()
        """The exceptions that objects cause in the built-in controllers. Subscribe to record events."""
        self.metrics = RequestMetrics()
        self._admission_metrics = AdmissionMetrics()
        self.collectors: list[Collector] = [
            self.metrics.collect,
            self._admission_metrics.collect,
            self._server_metrics,
            *self._monitoring.collectors,
        ]
        """The sources of /metrics."""
        self.caches = WatchCaches(
            store, [resource for resource in self.scheme if resource not in ALTERNATE_VERSIONS]
        )
        self._storage = ObjectStorage(self.caches, pacing)
        self._addresses = ServiceAddressAllocation(
            ClusterIpAllocator(*config.service_cidr.split(",")),
            AddressRegistry(self._storage),
            config.node_ports,
            config.reserved_ports,
            objects=self._storage,
        )
        self._discovery: Discovery | None = None
        self._discovered = (0, 0)
        self._versions = VersionRegistry()
        self._dialer = ServiceDialer(self._storage, gateway)
        self._webhooks = WebhookClient(self._dialer)
        self._static_tokens = StaticTokenAuthenticator(config.tokens)
        self.services = replace(self._services(schemas), summaries=summaries)
        self._in_process_budget = TimeBudget()
        self._definitions = CrdController(
            self.scheme,
            self.caches,
            self._versions,
            self.services.registry,
            workers=self.services.workers,
            errors=self.errors,
            converter=webhook_converter(self._webhooks),
        )
        self._local_services = AutoRegistrationController(
            self.scheme,
            self.services.registry,
            errors=self.errors,
            unregistered=() if config.register_metrics_api else (METRICS_API_SERVICE,),
        )
        prober = AvailabilityProber(self._storage, self._dialer, config.front_proxy)
        self._aggregation = ApiServiceController(
            self.caches,
            self.services.registry,
            prober,
            deleted=self._local_services.request_reconcile,
            errors=self.errors,
        )
        self._ranges = ServiceCidrController(
            self.caches, self.services.registry, allocator=self._addresses.ranges, errors=self.errors
        )
        self.handler = ApiHandler(
            self.services,
            ResponseTransformer(utcnow),
            self._non_resource_paths(),
            RequestFilters(FlowDispatcher(self.caches, seats=config.seats), self.metrics, config.auditor),
            middleware=middleware(self.services, self.caches) if middleware else None,
        )
        self.routes = self.handler.routes
        self.upstreams = UpstreamRouter(
            self.handler,
            self._aggregation,
            self._dialer,
            gateway=gateway,
            summaries=summaries,
            front_proxy=config.front_proxy,
        )
        self.http = HttpServer(
            self.handler,
            self.services.authentication,
            stream=self.upstreams.serve,
            streams_body=self.upstreams.reads_body,
            metrics=self.metrics,
        )

    def local(self, user: User) -> ApiTransport:
        """Return an API transport that calls the API handler in this process as `user`."""
        return InProcessTransport(self.handler, user, budget=self._in_process_budget)

    def loopback_token(self, user: User) -> str:
        """Return a new bearer token for a component of this process that calls the API over HTTPS.

        The token is never stored, so it is valid only on this server and until the server stops.
        """
        token = secrets.token_urlsafe()
        self._static_tokens.add(token, user)
        return token

    def end_connections(self, user: str) -> None:
        """Close all connections of a user, including watches, after their credentials were revoked."""
        self.http.limits.users.close_all(user)

    async def run(self) -> None:
        """Fill the watch caches and set the `ready` event.

        Then keep the watch caches up to date and run the API server's built-in controllers until canceled.
        """
        async with LoopGroup() as group:
            group.start(Component("caches", self.caches.run))
            if self.config.auditor is not None:
                group.start(Component("audit", self.config.auditor.sink.run))
            await self.caches.filled()
            await self._ranges.load()
            if not self.config.is_replicated:
                await renew_held_leases(self._storage, utcnow())
                await self.load_service_addresses()
                group.start(
                    Component("addresses", self.repair_service_addresses, restart=Restart.WITH_PARENT)
                )
            await self._definitions.load()
            await self._aggregation.load()
            group.start(Component("definitions", self._definitions.run))
            group.start(Component("service-ranges", self._ranges.run))
            group.start(Component("local-api-services", self._local_services.run))
            group.start(Component("aggregation", self._aggregation.run))
            self.ready.set()

    async def load_service_addresses(self) -> None:
        """Load the cluster IPs and node ports in use, so that this server can allocate free ones.

        Afterward, run `repair_service_addresses`, which releases leaked allocations.
        """
        await self._addresses.load(await self._storage.all(SERVICES))

    async def repair_service_addresses(self) -> None:
        """Release leaked cluster IPs and node ports until canceled."""
        try:
            repair = partial(self._addresses.repair, lambda: self._storage.all(SERVICES))
            await supervise(Component("repair", repair))
        finally:
            self._addresses.forget()

    async def serve(self, sockets: Sequence[socket.socket], context: ssl.SSLContext | None) -> None:
        """Serve HTTP on listening sockets until canceled. TLS is used unless `context` is None."""
        await self.ready.wait()
        try:
            async with LoopGroup() as group:
                group.start(Component("reauthorization", partial(self.http.reauthorizer.run, self.caches)))
                group.start(Component("memory-check", self.http.budget.run))
                await Listener(self.http.protocols, self.http.limits).run(sockets, context)
        finally:
            await self.http.close()

    def _services(self, schemas: Schemas) -> ApiServices:
        config = self.config
        storage = self._storage
        codec = Codec(schemas)
        tokens = (
            ServiceAccountTokens(config.account_tokens, storage, utcnow) if config.account_tokens else None
        )
        authenticators: tuple[Authenticator, ...] = (
            BoardAuthenticator(storage),
            CertificateAuthenticator(),
            self._static_tokens,
            *config.authenticators,
            *((tokens,) if tokens else ()),
            BootstrapTokenAuthenticator(storage, utcnow),
        )
        rbac = RbacAuthorizer(self.caches)
        authentication = AuthenticatorChain(authenticators, anonymous=config.anonymous)
        self.denials = Denials()
        authorization = AuthorizerChain(
            (BuiltInAuthorizer(config.trusted), NodeAuthorizer(self.caches), rbac, *config.authorizers),
            annotates=config.auditor is not None,
            on_denied=self.denials.record,
        )
        admission = admission_chain(
            storage,
            self.caches,
            scheme=self.scheme,
            versions=self._versions,
            codec=codec,
            authorization=authorization,
            rbac=rbac,
            addresses=self._addresses,
            webhooks=self._webhooks,
            meter=self._admission_metrics,
            external_ips=config.external_ips,
            external_cloud=config.external_cloud,
            pod_security=PodSecurity(
                storage,
                Policy.of_level(config.pod_security_default),
                Exemptions(namespaces=config.pod_security_exempt),
            ),
        )
        return ApiServices(
            scheme=self.scheme,
            codec=codec,
            registry=Registry(storage, codec, admission, versions=self._versions),
            list_watch=ListWatch(self.caches),
            authentication=authentication,
            authorization=authorization,
            rbac=rbac,
            versions=self._versions,
            tokens=tokens,
            components={"etcd-0": self._store_health, **self._monitoring.components},
            problems=self._monitoring.problems,
        )

    async def _store_health(self) -> str:
        """Return why the store cannot be written or read, or "" if it works."""
        if failure := self._monitoring.write_failure():
            return failure
        try:
            await self.caches.store.list("/health", limit=1)
        except StoreError as error:
            return str(error)
        return ""

    def _non_resource_paths(self) -> NonResourcePaths:
        # Monitoring tools query the `etcd` check by name. A failed store does not fail /livez, because a
        # restart would not repair the disk, and it would end the reads that the caches can still serve.
        alive = {"ping": lambda: True, "etcd": lambda: True}
        ready = {
            **alive,
            "etcd": lambda: not self._monitoring.write_failure(),
            "caches": self.ready.is_set,
            **self._monitoring.readiness,
        }
        discovery = non_resource_paths.discovery_page(self._discover)
        documents = OpenApiHandler(
            self.services.codec.schemas,
            self._served_resources,
            self.config.version,
            schema_of=self._schema_of,
            workers=self.services.workers,
            others=lambda: self._aggregation.documents(),  # noqa: PLW0108 - it is created later
        )
        checks = {"healthz": ready, "livez": alive, "readyz": ready}
        health = {name: non_resource_paths.health_page(name, table) for name, table in checks.items()}
        return NonResourcePaths(
            exact={
                "/": non_resource_paths.root_page,
                "/version": non_resource_paths.version_page(self.config.version),
                "/metrics": non_resource_paths.metrics_page(self._collect_metrics),
                "/metrics/slis": non_resource_paths.slis_page(checks),
                **non_resource_paths.issuer_pages(self.services.tokens),
            },
            below={"api": discovery, "apis": discovery, "openapi": documents.page, **health},
        )

    def _served_resources(self) -> Sequence[AnyResource]:
        """Return all API resources of this server, including those without stored objects."""
        return (*self.scheme, *(entry.resource for entry in virtual_resources.NOT_STORED))

    def _schema_of(self, resource: AnyResource) -> JsonObject:
        return self._definitions.schema_of(resource)

    def _discover(self) -> Discovery:
        generation = (self.scheme.generation, self._aggregation.generation)
        if self._discovery is None or self._discovered != generation:
            self._discovered = generation
            self._discovery = Discovery(
                self._served_resources(), self._aggregation.extensions(), stored=self._versions.stored
            )
        return self._discovery

    def _server_metrics(self) -> Iterable[MetricFamily]:
        yield from self.handler.filters.dispatcher.collect()
        yield from self._aggregation.collect()
        yield build_info(self.config.version)
        attempts = self.services.authorization.attempts
        yield MetricFamily(
            "authorization_attempts_total",
            "counter",
            "Authorization attempts by result.",
            ("result",),
            [Sample((result,), number) for result, number in attempts.items()],
        )
        yield from self.caches.collect_metrics(self.scheme)

    def _collect_metrics(self) -> Iterable[MetricFamily]:
        return (family for collect in self.collectors for family in collect())
