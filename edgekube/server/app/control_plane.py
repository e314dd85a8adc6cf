"""Assemble the components that every server runs: the API server, its extra routes and an MQTT broker."""

import logging
import socket
from collections.abc import Awaitable, Callable, Sequence
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial

from edgekube.api.edge.backups import BACKUPS_SUBRESOURCE
from edgekube.api.edge.board_annotations import AUTHORITY_ANNOTATION, JOIN_USER
from edgekube.api.edge.dns import DNS_NAMESPACE, DNS_PORTS
from edgekube.api.edge.problems import ProblemList
from edgekube.api.edge.pushed_images import REGISTRY_SUBRESOURCE
from edgekube.api.errors import NotFound, Quarantined
from edgekube.api.kinds.core_v1 import CONFIG_MAPS, NAMESPACES, NODES, SECRETS, SERVICES
from edgekube.api.kinds.edgekube_v1 import LOCAL_VOLUMES, PUSHED_IMAGES
from edgekube.api.resource import key_of
from edgekube.api.schema import Schemas
from edgekube.api.types import core_v1, meta_v1
from edgekube.apiserver.base.request import Request, Response
from edgekube.apiserver.base.routes import (
    Audience,
    Route,
)
from edgekube.apiserver.base.user import MASTERS, User
from edgekube.apiserver.bootstrap import advertise, bootstrap, create_or_replace
from edgekube.apiserver.registry.write_pacing import WritePacing
from edgekube.apiserver.server import ApiServer, MiddlewareFactory, Monitoring
from edgekube.apiserver.store.base import StoreError
from edgekube.apiserver.upstreams import SummarySource
from edgekube.client.control.informer import Informers
from edgekube.client.typed import Client
from edgekube.config.joining import authority_history
from edgekube.config.joining.join_tokens import JoinToken, build_token_secret
from edgekube.config.listeners import listening_sockets
from edgekube.config.membership import AUTHORITY_PATH, JOIN_PATH
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ENCRYPTION_PATH, AgentPaths, ServerPaths
from edgekube.config.profiles import with_server_profile
from edgekube.host.network.netlink.host_addresses import LinuxHostAddresses
from edgekube.lib.problems import Problems
from edgekube.lib.process import single_heap
from edgekube.lib.supervisor import Component, Restart, Runnable, supervise
from edgekube.protocol.base import StreamGateway, Transport
from edgekube.server.app.addons import Addons, IngressProxy
from edgekube.server.app.address import ServerAddressFollower
from edgekube.server.app.broker_access import BoardAccess
from edgekube.server.app.config import (
    api_config,
    bootstrap_config,
    broker_options,
    cluster_facts,
    component_client,
    tls_context,
)
from edgekube.server.app.dashboards.broker import authority_config_map
from edgekube.server.app.dashboards.page import DashboardPage
from edgekube.server.app.denied_pods import report_denied_pods
from edgekube.server.app.health import ServerHealthMonitor
from edgekube.server.app.leader import Leader
from edgekube.server.app.signing import board_renewer
from edgekube.server.app.store_damage import QuarantineReporter
from edgekube.server.backups.service import BackupService
from edgekube.server.broker.mosquitto import Broker, limit_connections
from edgekube.server.controllers.certificates.signers import JOIN_TOKEN
from edgekube.server.controllers.nodes.health import is_node_ready
from edgekube.server.health.history_file import HistoryFile
from edgekube.server.health.servers import PeerProblems
from edgekube.server.images.service import ImageRegistry
from edgekube.server.joining.discovery import serve_discovery
from edgekube.server.joining.handler import JoinHandler
from edgekube.server.security import credentials
from edgekube.server.security.certificate_renewal import CertificateRenewal, load_server_certificate
from edgekube.server.security.credentials import Credentials
from edgekube.server.security.rotation_service import OtherServers, RotationService, revoke_stored_credentials
from edgekube.server.security.secrets_encryption import SecretsEncryption
from edgekube.server.snapshots.archive import Snapshots
from edgekube.server.snapshots.placements import PlacementSnapshots
from edgekube.server.snapshots.recovery import keep_files_repaired
from edgekube.server.snapshots.succession import Succession

log = logging.getLogger(__name__)


NAME = "kube-dns"


@dataclass(frozen=True, slots=True, kw_only=True)
class ReplicaHooks:
    """The additional hooks that the API server needs in a multi-server control plane."""

    middleware: MiddlewareFactory
    """Keeps responses consistent with the other servers."""
    pacing: WritePacing
    is_etcd_ready: Callable[[], bool]
    """Returns whether this server can reach both etcd and the leader."""
    summaries: SummarySource
    """Returns a node's metrics summary from the leader's hub."""
    name: str
    """The name of this server."""
    others: OtherServers
    peer_problems: PeerProblems
    leader_problems: Callable[[], Awaitable[ProblemList | None]]


class ControlPlane:
    """The components that every server runs, whether or not it is the elected leader.

    `run` lists them. The caller must also run the `api` attribute and the `run_broker` method.
    """

    def __init__(
        self,
        options: ServerOptions,
        secret: Credentials,
        *,
        encryption: SecretsEncryption,
        gateway: StreamGateway,
        problems: Problems,
        ingress: IngressProxy,
        succession: Succession,
        replica: ReplicaHooks | None = None,
    ) -> None:
        self.options = options = with_server_profile(options)
        self.secret = secret
        self.problems = problems
        self._encryption = encryption
        self._replica = replica
        self._succession = succession
        name = replica.name if replica else socket.gethostname().lower()
        self.paths = paths = ServerPaths(options.data_dir)
        self.history_file = HistoryFile(ServerPaths(options.data_dir).history)
        self.leader: Leader | None = None
        """The leader-only components, or None while another server is the leader."""
        self.health = health = ServerHealthMonitor(
            encryption.store,
            problems,
            name=name,
            data_dir=paths.root,
            peers=replica.peer_problems if replica else None,
        )
        monitoring = Monitoring(
            readiness={"etcd": lambda: replica.is_etcd_ready() and not health.store.failure}
            if replica
            else {},
            problems=partial(self._list_problems, replica),
            write_failure=lambda: health.store.failure,
            components={
                "scheduler": lambda: self.leader.scheduler_health() if self.leader else _follower_health(),
                "controller-manager": self._controllers_health,
            },
            collectors=[lambda: self.leader.collect_metrics() if self.leader else ()],
        )
        self.api: ApiServer = ApiServer(
            health.store,
            Schemas.load(),
            api_config(options, secret, paths),
            gateway=gateway,
            summaries=replica.summaries if replica else self.local_summary,
            middleware=replica.middleware if replica else None,
            pacing=replica.pacing if replica else None,
            monitoring=monitoring,
        )
        self.manager = component_client(self.api, "system:kube-controller-manager")
        self.joining = JoinHandler(
            client_for=lambda token: Client(self.api.local(_joining_user(token))),
            facts=succession.add_to(cluster_facts(options)),
            authorities=authority_history.authorities(paths.api_authority),
            renew=board_renewer(secret.authorities, self.manager),
            needs_token=not options.discovery,
            broker_authorities=authority_history.authorities(paths.tls / "broker-ca.crt"),
            local_agent=AgentPaths(paths.root.parent / "agent"),
            admitted=lambda node: self.access.wait_admitted(node),  # noqa: PLW0108 - created below
        )
        self.api.routes.add(*self._routes(encryption), succession.route)
        self.informers = Informers(self.manager)
        self.api.errors.subscribe(self.informers.record_error)
        self._addons = Addons(
            options,
            self.manager,
            informers=self.informers,
            scheme=self.api.scheme,
            problems=problems,
            proxy=ingress,
        )
        self._quarantine = QuarantineReporter(self.api.caches, paths, problems=problems)
        self.broker = Broker(broker_options(options, paths))
        self.access: BoardAccess = BoardAccess(
            self.broker, self.informers, secret.accepted("broker"), self.api.end_connections
        )
        self._nodes = self.informers.of(NODES)
        self._context = tls_context(paths)
        self._renewal = CertificateRenewal(options, paths, self._context, self.broker.reload)
        self.rotation = RotationService(
            name, paths, server=self, others=replica.others if replica else None, problems=problems
        )
        self.api.routes.add(*self.rotation.routes)
        self.images = ImageRegistry(
            paths.images,
            self.manager,
            informers=self.informers,
            server=name,
            others=replica.others if replica else None,
            read_backup=lambda chunk: self.backups.read_image(chunk),  # noqa: PLW0108 - created below
            problems=problems,
        )
        self.api.upstreams.add_subresource(
            PUSHED_IMAGES, REGISTRY_SUBRESOURCE, upstream=self.images.gateway.serve
        )
        self.backups: BackupService = BackupService(
            self.manager,
            self.informers,
            images=self.images,
            scheme=self.api.scheme,
            snapshots=Snapshots(encryption, paths.backup_key),
            paths=paths,
            problems=problems,
        )
        self._placement_snapshots = PlacementSnapshots(
            self.informers.of(LOCAL_VOLUMES), self.backups.local.save_placement
        )
        self.api.routes.add(*self.backups.routes())
        self.api.upstreams.add_subresource(
            LOCAL_VOLUMES, BACKUPS_SUBRESOURCE, upstream=self.backups.serve_node, reads_body=True
        )
        self._page = DashboardPage(self.api, options, secret=secret, address=self._address_for_users)
        self.api.routes.add(*self._page.routes())
        self._address_follower = ServerAddressFollower(
            options.advertise, self._move_to, file=paths.address, nodes=self._nodes
        )
        self._sockets: list[socket.socket] = []

    def _routes(self, encryption: SecretsEncryption) -> Sequence[Route]:
        """Return the routes that every server has."""
        for_administrators = partial(Route, allow=Audience.ADMINISTRATORS)
        return (
            Route("POST", JOIN_PATH, handler=self.joining.route, allow=Audience.EVERYONE, is_cancelable=True),
            Route("GET", AUTHORITY_PATH, handler=self._show_authority, allow=Audience.EVERYONE),
            for_administrators("GET", ENCRYPTION_PATH, handler=encryption.handle_status),
            for_administrators("POST", ENCRYPTION_PATH, handler=encryption.handle_rotation),
        )

    async def _show_authority(self, _request: Request) -> Response:
        return Response(body=b"".join(self.joining.authorities), content_type="application/x-pem-file")

    def build_leader(self, informers: Informers, *, transport: Transport, downward: Transport) -> Leader:
        """Create the leader-only components after this server has been elected leader.

        Args:
            informers: The informers for these components. The caller must run them.
            transport: The MQTT connection on which the server receives messages from nodes.
            downward: The MQTT connection on which the server sends messages to nodes.
        """
        self.leader = Leader(
            self.options,
            self.secret,
            api=self.api,
            informers=informers,
            transport=transport,
            downward=downward,
            history_file=self.history_file,
            servers=self.health.servers,
            backups=self.backups,
        )
        return self.leader

    def discard_leader(self) -> None:
        """Release the leader-only components when this server stops being the elected leader."""
        self.leader = None

    def is_connected(self, node: str) -> bool:
        """Return True if this server is the leader and the node is connected to any MQTT broker."""
        return self.leader is not None and self.leader.hub.presence.is_connected(node)

    def local_summary(self, node: str) -> bytes | None:
        """Return a node's newest metrics summary.

        Return None if this server is not the elected leader, or if the node is offline or has sent none.
        """
        return self.leader.hub.summaries.current(node) if self.leader else None

    def is_ready(self) -> bool:
        """Return whether this server can reach its store and accepts the connections of nodes."""
        has_store = self._replica is None or self._replica.is_etcd_ready()
        has_broker = bool(self.options.broker) or self.broker.up.is_set()
        return has_store and has_broker and self._nodes.synced.is_set()

    def has_unswitched_nodes(self) -> bool:
        """Return whether a Ready node has not reported that it uses this server's CA."""
        authority = self.secret.node_token.authority
        return any(
            is_node_ready(node) and node.metadata.annotations.get(AUTHORITY_ANNOTATION) != authority
            for node in self._nodes
        )

    def reissue_certificates(self) -> None:
        """Replace this server's leaf certificates and their keys. Raise OSError on failure."""
        self._renewal.reissue()

    async def complete_rotation(self, *, is_first: bool) -> None:
        """Finish a CA rotation, after all servers have stopped accepting the old keys.

        The first server replaces the secrets that all servers share through the store. Each server then
        creates a new join token and a snapshot for itself.
        """
        if is_first:
            await revoke_stored_credentials(self.manager)
            await self._encryption.rotate()
        await self.create_default_objects()
        # The scheduled snapshots report a failure, and try again later.
        with suppress(StoreError, OSError):
            await self.backups.local.save_if_changed()

    async def _list_problems(self, replica: ReplicaHooks | None) -> ProblemList:
        if self.leader:
            return self.leader.dashboards.problems.update()
        listed = await replica.leader_problems() if replica else None
        return listed or await self.health.servers.list_without_leader()

    async def _controllers_health(self) -> str:
        return await self.leader.controllers_health() if self.leader else ""

    async def create_default_objects(self) -> None:
        """Create the objects that every cluster has. The API server must be ready."""
        await _create_default_objects(self.manager, self.options, self.secret)

    async def prepare(self, check_broker: Callable[[], Awaitable[str]]) -> None:
        """Load the state that `run` needs, and open the API port. The API server must already be ready.

        Args:
            check_broker: Returns why this server's MQTT broker delivers no messages, or "".

        Raises:
            OSError: The port is in use.
        """
        options = self.options
        # The certificate may have been renewed while the server waited for etcd.
        load_server_certificate(self._context, self.paths)
        await self.access.load(self.manager)
        await self._quarantine.update()
        self._sockets = listening_sockets(options)
        self.health.mark_started(
            broker=check_broker,
            broker_log=self.paths.broker / "mosquitto.log",
            controllers=self._controllers_health,
        )
        log.info("serving %s:%d", options.advertise, options.port)

    async def run(self, *additional: Runnable) -> None:
        """Run the server's components until canceled. Call `prepare` first.

        Args:
            additional: The components that differ between a single server and one of several.
        """
        with closing(self.images):
            await supervise(
                Component("http", self._serve_http),
                Component("secrets-encryption", self._encryption.run),
                Component("quarantine", self._quarantine.run),
                Component("board-access", self.access.controller.run),
                Component("certificate-renewal", self._renewal.run),
                Component("ca-rotation", self.rotation.run),
                Component("images", self.images.run),
                Component("backups", self.backups.run),
                Component("snapshots", partial(self.backups.take_snapshots, lambda: len(self._nodes) > 0)),
                Component("placement-snapshots", self._placement_snapshots.run),
                Component("addons", partial(self._addons.run, self._address_for_users)),
                Component("file-repair", partial(keep_files_repaired, self.paths, self.problems)),
                Component("health", partial(self.health.run, self.manager)),
                Component(
                    "denied-pods", partial(report_denied_pods, self.api, self.problems, client=self.manager)
                ),
                # Each of these five returns if its feature is turned off or unavailable.
                Component("websocket-relay", self._relay_websockets, restart=Restart.ON_FAILURE),
                Component("discovery", self._serve_discovery, restart=Restart.ON_FAILURE),
                Component(self._page.name, self._page.run, restart=Restart.ON_FAILURE),
                Component("address", self._follow_address, restart=Restart.ON_FAILURE),
                Component("heap", single_heap.keep_trimmed, restart=Restart.ON_FAILURE),
                *additional,
                self.informers,
            )

    async def run_broker(self) -> None:
        """Run Mosquitto until canceled, unless an external MQTT broker is used. Call `prepare` first."""
        if not self.options.broker:
            limit = partial(limit_connections, self.options.broker_port)
            await supervise(
                Component("mosquitto", self.broker.run),
                Component("connection-limit", limit, restart=Restart.ON_FAILURE),
            )

    def _address_for_users(self) -> str:
        return self.options.published_address or self._renewal.options.advertise

    async def _serve_http(self) -> None:
        # The API server closes its sockets when it stops, so a restart needs new ones.
        sockets = self._sockets or listening_sockets(self.options)
        self._sockets = []
        await self.api.serve(sockets, self._context)

    async def _relay_websockets(self) -> None:
        if self.options.websocket_port:
            from edgekube.server.app.websocket_relay import proven_node, serve  # noqa: PLC0415 - few servers need it

            authorities = self.secret.accepted("client")
            await serve(
                self.options,
                self.api.http.relayed_clients,
                node_sources=self.api.http.limits.relayed_nodes,
                identify=lambda proof: proven_node(proof, authorities, nodes=self.broker.boards),
            )

    async def _serve_discovery(self) -> None:
        await serve_discovery(self.joining, lambda: self._renewal.options, api=self.api.handler.answer)

    async def _follow_address(self) -> None:
        if not self.options.is_advertise_fixed:
            async with LinuxHostAddresses() as host:
                await self._address_follower.run(host, host.neighbors)

    async def _move_to(self, address: str) -> None:
        """Update the certificates, join settings and API endpoints after the server's address has changed."""
        self._renewal.set_address(address)
        options = self._renewal.options
        self.joining.facts = self._succession.add_to(cluster_facts(options))
        await advertise(self.manager, [address], port=options.port)
        log.info("serving %s:%d", address, options.port)


async def _follower_health() -> str:
    """Report the scheduler and the controllers as healthy by returning an empty message.

    Servers other than the elected leader use this health check, because they do not run those components.
    """
    return ""


async def _create_default_objects(client: Client, options: ServerOptions, secret: Credentials) -> None:
    """Create the cluster's default objects, and ensure that a valid join token for nodes exists."""
    namespaces = await client.list(NAMESPACES)
    is_new = not (namespaces.items or namespaces.quarantined)
    await bootstrap(client, bootstrap_config(options, secret))
    # A quarantine must not stop the server, because the API is needed to end it.
    with suppress(Quarantined):
        authority = authority_config_map(secret.authorities.dashboard.certificate)
        await create_or_replace(client, CONFIG_MAPS, authority)
    with suppress(Quarantined):
        await _ensure_dns_service(client, options.cluster_dns)
    with suppress(Quarantined):
        if is_new:
            await _create_token(client, secret.node_token)
        elif await _is_revoked(client, secret.node_token):
            # Create a new token instead of restoring the revoked one, which others may still have.
            token = credentials.renew_node_token(ServerPaths(options.data_dir), secret.authorities.server)
            await _create_token(client, token)


async def _create_token(client: Client, token: JoinToken) -> None:
    await client.create(SECRETS, build_token_secret(token, description="the server's own node token"))


async def _is_revoked(client: Client, token: JoinToken) -> bool:
    try:
        secret = await client.get(SECRETS, token.key)
    except NotFound:
        return True
    return bool(secret.metadata.deletion_timestamp)


def _joining_user(token: str) -> User:
    """Return the API user that acts for a joining node.

    `token` is the ID of the node's join token, or "" if the node joins without a token.
    """
    return User(JOIN_USER, (MASTERS,), extra={JOIN_TOKEN: (token,)} if token else {})


async def _ensure_dns_service(client: Client, address: str) -> None:
    """Create the `kube-dns` Service with the cluster IP `address`, unless it already exists."""
    ports = tuple(core_v1.ServicePort(name=name, port=53, protocol=protocol) for name, protocol in DNS_PORTS)
    service = core_v1.Service(
        metadata=meta_v1.ObjectMeta(
            namespace=DNS_NAMESPACE,
            name=NAME,
            labels={"k8s-app": "kube-dns", "kubernetes.io/name": "CoreDNS"},
        ),
        spec=core_v1.ServiceSpec(cluster_ip=address, cluster_ips=(address,), ports=ports, type="ClusterIP"),
    )
    try:
        await client.get(SERVICES, key_of(service))
    except NotFound:
        await client.create(SERVICES, service)
