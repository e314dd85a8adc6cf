"""Build the configuration of each server component from the server's options and files."""

import ssl
import time
from collections.abc import Mapping
from dataclasses import replace
from ipaddress import ip_network

from edgekube.api.edge.reserved_ports import MACHINE_PORTS, SERVER_PORTS
from edgekube.api.scheme import Scheme
from edgekube.apiserver.aggregation.extension_server import FrontProxy
from edgekube.apiserver.audit.auditor import Auditor
from edgekube.apiserver.audit.log_backend import LogBackend, LogFile
from edgekube.apiserver.audit.policy import DEFAULT_POLICY, InvalidAuditPolicy, policy_of
from edgekube.apiserver.authn.service_accounts import ServiceAccountTokenConfig
from edgekube.apiserver.authn.token_file import TokenFileAuthenticator
from edgekube.apiserver.base.user import MASTERS, User
from edgekube.apiserver.bootstrap import BootstrapConfig
from edgekube.apiserver.server import ApiServer, ApiServerConfig
from edgekube.client.typed import Client
from edgekube.config import components
from edgekube.config.membership import ClusterFacts
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.lib.formats import yaml
from edgekube.lib.net.reserved_addresses import Reservation, fixed_reservations
from edgekube.lib.net.tls import empty_context
from edgekube.protocol.base import Message
from edgekube.protocol.options import TransportOptions
from edgekube.protocol.topics import Topics
from edgekube.server.app.signing import board_signer, signer
from edgekube.server.broker.mosquitto import BrokerOptions
from edgekube.server.cloud.open import open_cloud
from edgekube.server.controllers.context import ControllerOptions
from edgekube.server.scheduler.plugins import Plugins, installed_plugins
from edgekube.server.scheduler.profiles import parse_profiles
from edgekube.server.security.certificate_renewal import load_server_certificate
from edgekube.server.security.credentials import Credentials
from edgekube.server.security.server_files import SERVICE_ACCOUNT_KEY

ISSUER = "https://kubernetes.default.svc.cluster.local"


def scheduler_profiles(options: ServerOptions) -> Mapping[str, Plugins] | None:
    """Return the scheduler profiles from `--scheduler-config`, or None if the flag is not set."""
    if options.scheduler_config is None:
        return None
    return parse_profiles(yaml.load(options.scheduler_config.read_text()) or {}, installed_plugins())


def bootstrap_config(options: ServerOptions, secret: Credentials) -> BootstrapConfig:
    """Return the settings from which the initial objects of a new cluster are created."""
    return BootstrapConfig(
        address="" if options.is_replicated else options.advertise,
        port=options.port,
        service_cidr=options.service_cidr.partition(",")[0],
        client_authority=secret.trusted("client").decode(),
        front_proxy_authority=secret.trusted("front-proxy").decode(),
        local_storage=components.LOCAL_STORAGE not in options.disable,
    )


def component_client(api: ApiServer, user: str) -> Client:
    """Return an in-process API client that acts as `user` and has `system:masters` rights."""
    return Client(api.local(User(user, (MASTERS,))), field_manager=user.removeprefix("system:"))


def api_config(options: ServerOptions, secret: Credentials, paths: ServerPaths) -> ApiServerConfig:
    """Return the configuration of the API server.

    Args:
        secret: The server's keys, certificates and tokens.
    """
    stem = paths.tls / "front-proxy-client"
    return ApiServerConfig(
        front_proxy=FrontProxy(certificate=stem.with_suffix(".crt"), key=stem.with_suffix(".key")),
        service_cidr=options.service_cidr,
        external_ips=options.external_ip_cidrs,
        external_cloud=options.external_cloud,
        pod_security_default=options.pod_security_default or "privileged",
        pod_security_exempt=options.pod_security_exempt,
        node_ports=options.node_ports,
        reserved_ports=options.server_ports | SERVER_PORTS | MACHINE_PORTS,
        tokens={secret.admin_token: User("kubernetes-admin", (MASTERS,))},
        account_tokens=ServiceAccountTokenConfig(
            key=secret.service_account_key,
            other_key=secret.also_accepted.get(SERVICE_ACCOUNT_KEY, b""),
            issuer=ISSUER,
            audiences=(ISSUER,),
        ),
        is_replicated=options.is_replicated,
        register_metrics_api=components.METRICS_SERVER not in options.disable,
        auditor=auditor(options),
        anonymous=options.anonymous_auth,
        authenticators=(TokenFileAuthenticator(options.token_auth_file, time.monotonic),)
        if options.token_auth_file
        else (),
    )


def controller_options(options: ServerOptions, secret: Credentials, scheme: Scheme) -> ControllerOptions:
    """Return the options of the Kubernetes controllers that the server runs.

    Args:
        secret: The server's credentials. Only the certificate authorities are used.
        scheme: The registry of API resources.
    """
    return ControllerOptions(
        cluster_cidr=options.cluster_cidr,
        root_ca=secret.trusted("server").decode(),
        scheme=scheme,
        sign=signer(secret.authorities.client),
        sign_board=board_signer(secret.authorities),
        cloud=open_cloud(options.cloud_url) if options.cloud else None,
        external_cloud=options.external_cloud,
        server_ports=options.server_ports,
        reservations=pool_reservations(options),
        load_balancers=components.LOAD_BALANCER not in options.disable,
        local_storage=components.LOCAL_STORAGE not in options.disable,
    )


def hub_transport(options: ServerOptions, paths: ServerPaths) -> TransportOptions:
    """Return the options of the MQTT connection on which the server receives node messages."""
    tls = paths.tls
    return TransportOptions(
        brokers=(options.broker or f"mqtts://127.0.0.1:{options.broker_port}",),
        client_id=f"{options.cluster}-hub",
        ca_certificate=paths.trusted("broker"),
        certificate=tls / "hub.crt",
        key=tls / "hub.key",
        will=Message(Topics(options.cluster).hub_will, b""),
    )


def downward_transport(options: ServerOptions, paths: ServerPaths) -> TransportOptions:
    """Return the options of the MQTT connection that carries messages from the server to nodes.

    This connection has its own certificate, because the broker allows only one connection per certificate.
    """
    return replace(
        hub_transport(options, paths),
        client_id=f"{options.cluster}-hub-down",
        will=None,
        certificate=paths.tls / "hub-down.crt",
        key=paths.tls / "hub-down.key",
    )


def broker_options(options: ServerOptions, paths: ServerPaths) -> BrokerOptions:
    """Return the settings of this server's Mosquitto broker."""
    tls = paths.tls
    return BrokerOptions(
        directory=paths.broker,
        cluster=options.cluster,
        port=options.broker_port,
        authority=paths.trusted("broker"),
        certificate=tls / "broker.crt",
        key=tls / "broker.key",
        bind=options.broker_bind,
    )


def cluster_facts(options: ServerOptions) -> ClusterFacts:
    """Return the cluster settings that a node receives when it joins."""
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


def tls_context(paths: ServerPaths) -> ssl.SSLContext:
    """Return the TLS context of the API server."""
    context = empty_context(is_server=True)
    load_server_certificate(context, paths)
    context.load_verify_locations(paths.trusted("client"))
    # A client certificate is optional, because clients can also use a token or be anonymous.
    context.verify_mode = ssl.CERT_OPTIONAL
    return context


def auditor(options: ServerOptions) -> Auditor | None:
    """Return the auditor that logs API requests, or None if audit logging is disabled.

    Raises:
        InvalidAuditPolicy: The audit policy file is invalid.
        OSError: The policy file or the log file cannot be opened.
    """
    if options.audit_log_path is None:
        return None
    policy = DEFAULT_POLICY
    if options.audit_policy_file is not None:
        try:
            policy = policy_of(yaml.load(options.audit_policy_file.read_text()))
        except yaml.YamlError as error:
            raise InvalidAuditPolicy(f"audit policy: {error}") from error
    file = LogFile(
        path=options.audit_log_path,
        size=options.audit_log_maxsize,
        max_backups=options.audit_log_maxbackup,
    )
    return Auditor(policy, LogBackend(file))


def pool_reservations(options: ServerOptions) -> tuple[Reservation, ...]:
    """Return the addresses that no load balancer gets in any LAN."""
    found = list(fixed_reservations((*options.cluster_cidrs, *options.service_cidrs)))
    if options.virtual_ip:
        found.append(Reservation(ip_network(options.virtual_ip), "the virtual IP of the servers"))
    return tuple(found)
