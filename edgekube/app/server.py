"""`edgekube server`: the whole control plane as one process, and the broker it supervises."""

import asyncio
import contextlib
import gc
import logging
import os
import secrets
import signal
import socket
import ssl
import time
import uuid
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import replace
from datetime import UTC, datetime

import msgspec
import uvloop

from edgekube.api.errors import NotFound, StatusError
from edgekube.api.kinds.core_v1 import NAMESPACES, NODES, SECRETS
from edgekube.api.resource import Key
from edgekube.api.schema import Schemas
from edgekube.api.scheme import Scheme
from edgekube.apiserver.aggregation.extension_server import FrontProxy
from edgekube.apiserver.authn.service_accounts import ServiceAccountTokenConfig
from edgekube.apiserver.authn.token_file import TokenFileAuthenticator
from edgekube.apiserver.authn.user import MASTERS, User
from edgekube.apiserver.bootstrap import BootstrapConfig, advertise, bootstrap
from edgekube.apiserver.node.identity import node_user
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from edgekube.app import credentials, dns_service, open_files
from edgekube.app.audit import auditor
from edgekube.app.board_access import BoardAccess
from edgekube.app.broker import Broker, BrokerOptions, limit_connections
from edgekube.app.certificate_renewal import CertificateRenewal, serve_with
from edgekube.app.credentials import Credentials
from edgekube.app.join import JoinHandler
from edgekube.app.leader_tasks import LeaderTasks
from edgekube.app.membership import AUTHORITY_PATH, JOIN_PATH, ClusterFacts
from edgekube.app.options import ServerOptions
from edgekube.app.paths import ENCRYPTION_PATH, SNAPSHOT_KEY_PATH, SNAPSHOT_PATH, ServerPaths, close_to_others
from edgekube.app.restore import kept_file
from edgekube.app.secrets_encryption import SecretsEncryption
from edgekube.app.server_address import ServerAddressFollower
from edgekube.app.signing import board_renewer, board_signer, signer
from edgekube.app.snapshots import Snapshots
from edgekube.app.tokens import JoinToken, secret_of
from edgekube.board.clock import LinuxClock
from edgekube.client.typed import Client
from edgekube.cloud.open import open_cloud
from edgekube.control import queue_metrics
from edgekube.control.informer import Informers
from edgekube.control.leader import LeaderElector
from edgekube.control.reconcile import Controller
from edgekube.controllers.all_controllers import build_controllers
from edgekube.controllers.certificates.boards import JOIN_USER
from edgekube.controllers.certificates.signers import JOIN_TOKEN
from edgekube.controllers.context import ControllerOptions, Runnable
from edgekube.hub.hub import Hub
from edgekube.lib import yaml
from edgekube.network.host_addresses import LinuxHostAddresses
from edgekube.scheduler import metrics as scheduler_metrics
from edgekube.scheduler.plugins import Plugins, installed_plugins
from edgekube.scheduler.profiles import parse_profiles
from edgekube.scheduler.scheduler import Scheduler
from edgekube.store.open import open_store
from edgekube.transport.base import Message
from edgekube.transport.mqtt import open_transport
from edgekube.transport.options import TransportOptions
from edgekube.transport.streams import NodeStreamGateway
from edgekube.transport.topics import Topics

log = logging.getLogger(__name__)

BACKLOG = 512
FREEBIND = 15
"""IP_FREEBIND (ip(7)): an address that comes later, e.g. by DHCP, may be bound now."""
COLLECT = (20_000, 10, 5)
"""
When the cycle collector looks at the young, the middle and the old (gc.set_threshold). An API object is
some 100 containers and no cycle: Python's own figures have a fleet's objects walked again and again, a
quarter of the CPU time of creating 4,000 pods.
"""
LEADER = Key("kube-system", "edgekube-controller-manager")
ISSUER = "https://kubernetes.default.svc.cluster.local"

Extra = Callable[[bytes, Mapping[str, str], User | None], Awaitable[tuple[int, str, bytes]]]


def run(options: ServerOptions) -> int:
    """Run until SIGTERM or SIGINT."""
    gc.set_threshold(*COLLECT)
    open_files.raise_limit()
    os.umask(0o077)
    close_to_others(options.data_dir)
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(_until_signalled(options))
    return 0


async def _until_signalled(options: ServerOptions) -> None:
    loop = asyncio.get_running_loop()
    server = asyncio.create_task(serve(options))
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, server.cancel)
    with contextlib.suppress(asyncio.CancelledError):
        await server


async def serve(options: ServerOptions) -> None:
    """Compose everything and run it until cancelled."""
    paths = ServerPaths(options.data_dir)
    secret = credentials.prepare(options, paths)
    store = open_store(options.store or f"sqlite:///{paths.store}")
    try:
        encryption = SecretsEncryption(store, paths.encryption_config, kept=kept_file(paths))
        await encryption.check()
        await _compose(options, paths, secret, encryption)
    finally:
        await store.close()


async def _compose(
    options: ServerOptions, paths: ServerPaths, secret: Credentials, encryption: SecretsEncryption
) -> None:
    topics = Topics(options.cluster)
    transport = open_transport(_transport(options, paths))
    # With a certificate of its own: the broker lets each have one connection.
    downward = open_transport(
        replace(
            _transport(options, paths), client_id=f"{options.cluster}-hub-down", will=None,
            certificate=paths.tls / "hub-down.crt", key=paths.tls / "hub-down.key",
        )
    )  # fmt: skip
    # The hub is made later: it needs the API, which needs the gateway.
    gateway = NodeStreamGateway(transport, topics, is_connected=lambda node: hub.is_connected(node))  # noqa: PLW0108
    scheme = Scheme()
    joining = JoinHandler(
        client_for=lambda token: Client(api.audited(_joining_user(token))), facts=_facts(options),
        broker_authority=secret.authorities.broker.certificate, admitted=lambda node: access.wait_admitted(node),  # noqa: PLW0108 - as above
    )  # fmt: skip
    api = ApiServer(
        encryption.store,
        Schemas.load(),
        _api(options, secret, paths),
        gateway=gateway,
        summaries=lambda node: hub.stats.get(node),  # noqa: PLW0108 - as above
        extra_routes=_routes(
            joining,
            secret.authorities.server.certificate,
            Snapshots(encryption, paths.snapshot_key),
            encryption,
        ),
        scheme=scheme,
    )
    manager = _client(api, "system:kube-controller-manager")
    informers = Informers(manager)
    hub = Hub(
        transport, _client(api, "system:edgekube-hub"), informers, topics, epoch=secrets.token_hex(6),
        clients=lambda node: Client(api.local(node_user(node)), field_manager="kubelet"), sign_certificate=board_renewer(secret.authorities),
        downward=downward, system_clock=LinuxClock(),
    )  # fmt: skip
    scheduler = Scheduler(_client(api, "system:kube-scheduler"), informers, profiles=_profiles(options))
    controllers = build_controllers(
        manager, informers, replace(_controllers(options, secret, scheme), is_connected=hub.is_connected)
    )
    queues = [*(part for part in controllers if isinstance(part, Controller)), *hub.controllers]
    api.collectors += [
        lambda: queue_metrics.collect_metrics(
            ((q.name, len(q.queue), q.queue.metrics) for q in queues), time.monotonic()
        ),
        lambda: scheduler_metrics.collect_metrics(scheduler.queue),
    ]
    broker = Broker(_broker(options, paths))
    access = BoardAccess(broker, informers, secret.authorities.broker, api.end_connections)
    leading = LeaderTasks(informers)
    api.services.components.update(
        {
            "scheduler": leading.scheduler,
            "controller-manager": lambda: leading.controllers((q.name, q.queue.metrics) for q in queues),
        }
    )
    async with asyncio.TaskGroup() as group:
        group.create_task(api.run(), name="api")
        group.create_task(encryption.run(), name="secrets-encryption")
        await api.ready.wait()
        await _furnish(manager, options, secret)
        context = _tls(paths)
        access.load((await manager.list(NODES)).items)
        group.create_task(api.serve(_sockets(options), context), name="http")
        if not options.broker:
            group.create_task(broker.run(), name="broker")
            group.create_task(limit_connections(options.broker_port), name="broker-connections")
        renewal = CertificateRenewal(options, paths, context, broker.reload)
        group.create_task(renewal.run(), name="renewal")
        if not options.settled:
            group.create_task(_follow_address(renewal, joining, manager, secret), name="residence")
        group.create_task(transport.run(), name="transport")
        group.create_task(downward.run(), name="transport-down")
        group.create_task(gateway.run(), name="streams")
        parts = (*controllers, access.controller, scheduler, hub, informers)
        group.create_task(_lead(options, manager, parts, leading), name="lead")
        log.info("serving %s:%d", options.advertise, options.port)


async def _follow_address(
    renewal: CertificateRenewal, joining: JoinHandler, client: Client, secret: Credentials
) -> None:
    """Tell everybody when this machine has another address."""

    async def move(address: str) -> None:
        options = renewal.options = replace(renewal.options, advertise=address)
        renewal.look(datetime.now(UTC))
        joining.facts = _facts(options)
        await advertise(client, _bootstrap(options, secret))
        log.info("serving %s:%d", address, options.port)

    async with LinuxHostAddresses() as host:
        await ServerAddressFollower(renewal.options.advertise, move).run(host)


async def _lead(
    options: ServerOptions, client: Client, parts: Sequence[Runnable], leading: LeaderTasks
) -> None:
    """Run what only one server of a cluster may run: at once, or when this one is elected."""

    async def run() -> None:
        leading.begin()
        async with asyncio.TaskGroup() as group:
            for part in parts:
                group.create_task(part.run(), name=part.name)

    if not options.leader_elect:
        await run()
        return
    identity = f"{socket.gethostname()}_{uuid.uuid4()}"
    await LeaderElector(client, LEADER, identity).run(run)


def _profiles(options: ServerOptions) -> Mapping[str, Plugins] | None:
    if options.scheduler_config is None:
        return None
    return parse_profiles(yaml.load(options.scheduler_config.read_text()) or {}, installed_plugins())


async def _furnish(client: Client, options: ServerOptions, secret: Credentials) -> None:
    """Make what a cluster always has."""
    is_new = not (await client.list(NAMESPACES)).items
    await bootstrap(client, _bootstrap(options, secret))
    await dns_service.ensure(client, options.cluster_dns)
    if is_new:
        await _create_token(client, secret.node_token)
    elif await _is_revoked(client, secret.node_token):
        # This machine may join with the new one, whoever kept the old one may not.
        token = credentials.renew_node_token(ServerPaths(options.data_dir), secret.authorities.server)
        await _create_token(client, token)


def _bootstrap(options: ServerOptions, secret: Credentials) -> BootstrapConfig:
    return BootstrapConfig(
        address=options.advertise, port=options.port, service_cidr=options.service_cidr.partition(",")[0],
        client_authority=secret.authorities.client.certificate.decode(),
        front_proxy_authority=secret.authorities.front_proxy.certificate.decode(),
    )  # fmt: skip


async def _create_token(client: Client, token: JoinToken) -> None:
    await client.create(SECRETS, secret_of(token, description="the server's own node token"))


async def _is_revoked(client: Client, token: JoinToken) -> bool:
    try:
        await client.get(SECRETS, token.key)
    except NotFound:
        return True
    return False


def _client(api: ApiServer, user: str) -> Client:
    return Client(api.local(User(user, (MASTERS,))), field_manager=user.removeprefix("system:"))


def _joining_user(token: str) -> User:
    """Return who makes the request of a board that brought the join token of that id."""
    return User(JOIN_USER, (MASTERS,), extra={JOIN_TOKEN: (token,)})


def _api(options: ServerOptions, secret: Credentials, paths: ServerPaths) -> ApiServerConfig:
    stem = paths.tls / "front-proxy-client"
    return ApiServerConfig(
        front_proxy=FrontProxy(certificate=stem.with_suffix(".crt"), key=stem.with_suffix(".key")),
        service_cidr=options.service_cidr,
        external_ips=options.external_ip_cidrs,
        reserved_ports=options.server_ports,
        tokens={secret.admin_token: User("kubernetes-admin", (MASTERS,))},
        account_tokens=ServiceAccountTokenConfig(
            key=secret.service_account_key, issuer=ISSUER, audiences=(ISSUER,)
        ),
        auditor=auditor(options),
        anonymous=options.anonymous_auth,
        authenticators=(TokenFileAuthenticator(options.token_auth_file, time.monotonic),)
        if options.token_auth_file
        else (),
    )


def _controllers(options: ServerOptions, secret: Credentials, scheme: Scheme) -> ControllerOptions:
    return ControllerOptions(
        cluster_cidr=options.cluster_cidr, root_ca=secret.authorities.server.certificate.decode(), scheme=scheme,
        sign=signer(secret.authorities.client), sign_board=board_signer(secret.authorities),
        cloud=open_cloud(options.cloud) if options.cloud else None, server_ports=options.server_ports,
    )  # fmt: skip


def _transport(options: ServerOptions, paths: ServerPaths) -> TransportOptions:
    tls = paths.tls
    return TransportOptions(
        brokers=(options.broker or f"mqtts://127.0.0.1:{options.broker_port}",), client_id=f"{options.cluster}-hub",
        ca_certificate=tls / "broker-ca.crt", certificate=tls / "hub.crt", key=tls / "hub.key",
        will=Message(Topics(options.cluster).hub_will, b""),
    )  # fmt: skip


def _broker(options: ServerOptions, paths: ServerPaths) -> BrokerOptions:
    tls = paths.tls
    return BrokerOptions(
        directory=paths.broker, cluster=options.cluster, port=options.broker_port,
        authority=tls / "broker-ca.crt", certificate=tls / "broker.crt", key=tls / "broker.key",
    )  # fmt: skip


def _facts(options: ServerOptions) -> ClusterFacts:
    return ClusterFacts(
        cluster=options.cluster,
        brokers=options.broker_urls,
        cluster_dns=options.cluster_dns,
        cluster_domain=options.cluster_domain,
        cluster_cidr=options.cluster_cidrs[0],
        cluster_cidr6=options.cluster_cidrs[1],
        service_cidr=options.service_cidrs[0],
        service_cidr6=options.service_cidrs[1],
        network=options.network,
    )


def _routes(
    joining: JoinHandler, authority: bytes, snapshots: Snapshots, encryption: SecretsEncryption
) -> Mapping[str, Extra]:
    async def join(body: bytes, _headers: Mapping[str, str], user: User | None) -> tuple[int, str, bytes]:
        try:
            answer = await joining.join(body, user)
        except StatusError as error:
            return error.code, "application/json", msgspec.json.encode(error.tree())
        return 202 if isinstance(answer, str) else 200, "application/json", msgspec.json.encode(answer)

    async def show_authority(
        _body: bytes, _headers: Mapping[str, str], _user: User | None
    ) -> tuple[int, str, bytes]:
        return 200, "application/x-pem-file", authority

    return {
        f"POST {JOIN_PATH}": join,
        f"GET {AUTHORITY_PATH}": show_authority,
        f"GET {SNAPSHOT_PATH}": snapshots.get,
        f"GET {SNAPSHOT_KEY_PATH}": snapshots.get_key,
        f"GET {ENCRYPTION_PATH}": encryption.answer,
        f"POST {ENCRYPTION_PATH}": encryption.answer_rotation,
    }


def _tls(paths: ServerPaths) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    serve_with(context, paths)
    context.load_verify_locations(paths.tls / "client-ca.crt")
    # Optional: clients with a token or none at all are welcome to try.
    context.verify_mode = ssl.CERT_OPTIONAL
    return context


def _sockets(options: ServerOptions) -> list[socket.socket]:
    """Return the inherited listening socket, if any, and one for each address to bind."""
    sockets = [socket.socket(fileno=options.listen_fd)] if options.listen_fd >= 0 else []
    for address in options.bind:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        sock = socket.socket(family, socket.SOCK_STREAM)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        sock.setsockopt(socket.IPPROTO_IP, FREEBIND, 1)
        try:
            sock.bind((address, options.port))
        except OSError as error:
            raise OSError(error.errno, error.strerror, f"{address} port {options.port}") from error
        sock.listen(BACKLOG)
        sockets.append(sock)
    for sock in sockets:
        # No child, the broker least of all, may keep it open after us, or accept on it.
        sock.set_inheritable(False)
        sock.settimeout(0)
    return sockets
