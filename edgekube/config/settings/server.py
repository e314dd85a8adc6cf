"""Declare the settings of the server. Those for several servers have the names of k3s."""

import ipaddress
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial
from typing import Any

from edgekube.api.quantity import format_binary, parse_size
from edgekube.config import values
from edgekube.config.components import parse_components
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.config.settings.shared import NETWORK, PROFILE, VERBOSE
from edgekube.config.settings.table import (
    ADDRESS,
    DIR,
    FILE,
    IP_ADDRESS,
    PORT,
    PORT_OR_ZERO,
    SWITCH,
    InvalidSettings,
    Setting,
    Syntax,
    Table,
    matching,
    number,
)
from edgekube.host.network.own_address import own_address, stored_address
from edgekube.lib.net.hosts import local_address
from edgekube.lib.net.reserved_addresses import find_reservation, fixed_reservations

TOKEN_WITHOUT_SERVER = (
    "--token-file needs --server https://HOST:6443 on a server. "  # noqa: S105 - not a secret
    "Without --server, this machine would ignore the token and create a separate cluster"
)


def _backend_url(group: str, text: str) -> str:
    """Validate that the scheme of a URL is an entry point of `group`. An empty string is accepted."""
    from importlib.metadata import entry_points  # noqa: PLC0415 - the agent does not need it

    schemes = sorted(entry_points(group=group).names)
    if text and text.partition(":")[0] not in schemes:
        raise ValueError(f"the URL must have one of the schemes {', '.join(schemes)}")
    return text


def _cloud(text: str) -> str:
    return text if text == "external" else _backend_url("edgekube.cloud", text)


_GROUPS = {
    "General": (
        Setting("data-dir", DIR, help="the directory for the server's persistent data"),
        Setting("cluster", Syntax("NAME", values.dns_label), help="the cluster's name"),
        Setting(
            "store",
            Syntax("URL", partial(_backend_url, "edgekube.store")),
            help="an external etcd, as `etcd://a,b,c?cacert=FILE&cert=FILE&key=FILE`",
            default="an embedded store in `--data-dir`",
            default_in_file="an embedded store in `DATA_DIR/server`",
        ),
        VERBOSE,
    ),
    "Addresses and ports": (
        Setting(
            "bind",
            ADDRESS,
            help=(
                "an IP address for the API server, the dashboard and the MQTT brokers to listen on. The "
                "brokers also listen on 127.0.0.1, and on all addresses with `--virtual-ip`"
            ),
            default="all addresses",
            is_repeatable=True,
        ),
        Setting("port", PORT, help="the API server's HTTPS port"),
        Setting("listen-fd", number(-1), is_flag_only=True),
        Setting(
            "advertise",
            ADDRESS,
            help="the address at which nodes and pods reach this server",
            default="this machine's current address",
        ),
        Setting(
            "external",
            ADDRESS,
            help="the server address for the kubeconfig",
            default="127.0.0.1, unless --bind excludes it",
        ),
        Setting(
            "published-address",
            IP_ADDRESS,
            help=(
                "the address of a proxy that forwards ports to the nodes. It is reported as the external "
                "address of nodes, load balancers and Ingresses"
            ),
        ),
        Setting("external-port", PORT),
        Setting(
            "broker-port",
            PORT,
            help=(
                "the TCP port of this server's MQTT broker. The UDP port with the same number relays pod "
                "traffic between nodes on separate networks"
            ),
        ),
        Setting(
            "dashboard-port",
            PORT_OR_ZERO,
            help=(
                "the port of the web dashboard, or 0 to disable it. The port is open only while a login link "
                "or browser session from `edgekube dashboard --phone` is active"
            ),
        ),
        Setting(
            "dashboard-broker-port",
            PORT,
            help=(
                "the port of the MQTT broker for dashboards. The port is open only if a user has been added "
                "with `edgekube mqtt add-user`"
            ),
        ),
        Setting(
            "websocket-port",
            PORT,
            help="the plain HTTP port to which a reverse proxy forwards the nodes that use a wss:// URL",
            default="none",
        ),
        Setting(
            "websocket-proxies",
            Syntax("CIDR[,CIDR]", values.cidr_list),
            help="the reverse proxies that may use --websocket-port. Their X-Forwarded-For is trusted",
        ),
    ),
    "Pod and Service network": (
        Setting(
            "cluster-cidr",
            Syntax("CIDR[,CIDR]"),
            help=(
                "the IPv4 or IPv6 CIDR for pod addresses. Add a CIDR of the other family for dual-stack pods"
            ),
        ),
        Setting(
            "service-cidr",
            Syntax("CIDR[,CIDR]"),
            help=(
                "the CIDR for Service addresses, starting with the same family as --cluster-cidr. Add a "
                "second CIDR for dual-stack Services"
            ),
        ),
        Setting(
            "service-node-port-range",
            Syntax("FIRST-LAST", values.port_range),
            help="the ports that Services can use as node ports",
        ),
        Setting(
            "external-ip-cidr",
            Syntax("CIDR[,CIDR]"),
            help=(
                "the CIDRs in which Services may have externalIPs. A Service with an external IP intercepts "
                "the connections to that address on every node"
            ),
        ),
        Setting(
            "cluster-domain",
            matching("DOMAIN", values.DOMAIN, example="cluster.local"),
            help="the cluster's DNS domain",
        ),
        NETWORK,
    ),
    "Components": (
        Setting(
            "disable",
            Syntax("NAME[,NAME]"),
            help=(
                "turn off a built-in component, so that an add-on can replace it: `traefik` (the ingress), "
                "`servicelb` (the load balancer), `local-storage` or `metrics-server`"
            ),
            is_repeatable=True,
        ),
        Setting(
            "ingress-trusted-proxies",
            Syntax("CIDR[,CIDR]", values.cidr_list),
            help=(
                "the proxies in front of the built-in ingress, such as a Cloudflare tunnel, whose "
                "X-Forwarded-* headers are accepted"
            ),
        ),
        Setting("scheduler-config", FILE, help="a KubeSchedulerConfiguration file with scheduler profiles"),
        Setting(
            "cloud",
            Syntax("URL", _cloud),
            help=(
                'the cloud provider, such as `libcloud://ec2?region=eu-west-1`, or "" for none. The built-in '
                "provider `edge://` needs no cloud, and gives load balancers addresses on your LAN. Use "
                "`external` if you run a vendor's cloud controller manager"
            ),
        ),
    ),
    "Security": (
        PROFILE,
        Setting(
            "token-auth-file",
            FILE,
            help="a file of static tokens, with lines of the form token,user,uid,groups",
        ),
        Setting("no-anonymous-auth", SWITCH, help="refuse requests without credentials"),
        Setting(
            "no-discovery",
            SWITCH,
            help=(
                "do not answer CoAP discovery requests on the LAN, and reject new boards that have no join "
                "token"
            ),
        ),
        Setting(
            "pod-security-default",
            Syntax("LEVEL"),
            help="the Pod Security level of namespaces that have no label for it",
            default="`privileged`, or `restricted` with the hardened profile",
            choices=("privileged", "baseline", "restricted"),
        ),
        Setting(
            "pod-security-exempt-namespaces",
            Syntax("NAME[,NAME]", values.dns_labels),
            help="the namespaces in which Pod Security does not apply, even if they have labels",
            default="kube-system if the default level is baseline or restricted",
        ),
    ),
    "Audit log": (
        Setting(
            "audit-policy-file",
            FILE,
            help="an audit.k8s.io/v1 Policy that selects the requests to log",
            default="a built-in policy",
        ),
        Setting(
            "audit-log-path",
            FILE,
            help="the file to write the audit log to",
            default="none, or `logs/audit.log` in `--data-dir` with the hardened profile",
            default_in_file="none, or `DATA_DIR/server/logs/audit.log` with the hardened profile",
        ),
        Setting(
            "audit-log-maxsize",
            Syntax("SIZE", partial(parse_size, plain_unit="Mi"), format_binary),
            help="the size at which the audit log is rotated. As in kube-apiserver, a plain number means MiB",
        ),
        Setting("audit-log-maxbackup", number(0), help="the number of rotated audit logs to keep"),
    ),
    "Several servers": (
        Setting(
            "cluster-init",
            SWITCH,
            help=(
                "start the first server of a cluster and store the state in etcd, so that other servers can "
                "join"
            ),
        ),
        Setting(
            "server",
            Syntax("URL", values.server_url),
            help="an existing server to join, as https://HOST:6443",
        ),
        Setting(
            "token-file",
            FILE,
            help="a file with the join token, as printed by `edgekube token add --role server`",
        ),
        Setting(
            "node-name",
            Syntax("NAME", values.node_name),
            help="this server's name among the servers",
            default="the host name",
        ),
        Setting(
            "virtual-ip",
            IP_ADDRESS,
            help=(
                "an unused IP address on the servers' LAN at which clients reach the control plane. The "
                "currently elected leader among the servers assigns this address to itself"
            ),
        ),
        Setting(
            "tls-san",
            Syntax("NAME", lambda text: values.host(text.removeprefix("*.")) and text),
            help="an additional name or address for the API server's certificate",
            is_repeatable=True,
        ),
        Setting(
            "etcd-port",
            PORT,
            help="the port of this server's etcd member, which also uses the next higher port",
        ),
        Setting(
            "cluster-reset",
            SWITCH,
            help=(
                "make this server the only member of the etcd cluster, and exit. Use this after losing a "
                "majority of the servers"
            ),
            field=None,
            is_flag_only=True,
        ),
    ),
}
TABLE = Table(ServerOptions(), _GROUPS)
PORTABLE_KEYS = frozenset(
    {
        "cluster",
        "port",
        "broker-port",
        "dashboard-port",
        "dashboard-broker-port",
        "websocket-port",
        "websocket-proxies",
        "published-address",
        "cluster-cidr",
        "service-cidr",
        "service-node-port-range",
        "external-ip-cidr",
        "cluster-domain",
        "network",
        "disable",
        "ingress-trusted-proxies",
        "cloud",
        "profile",
        "no-anonymous-auth",
        "no-discovery",
        "pod-security-default",
        "pod-security-exempt-namespaces",
        "tls-san",
    }
)
"""The settings that a node inherits when it replaces the server. They refer to no local file or address."""
_DERIVED_KEYS = frozenset({"data-dir", "advertise", "external", "node-name"})


def portable_settings(options: ServerOptions) -> dict[str, Any]:
    """Return the PORTABLE_KEYS that differ from their defaults, in the form of the settings file."""
    return {key: value for key, value in _changed_settings(options).items() if key in PORTABLE_KEYS}


def unportable_keys(options: ServerOptions) -> tuple[str, ...]:
    """Return the settings that the owner must set again on a machine that replaces this server."""
    return tuple(sorted(_changed_settings(options).keys() - PORTABLE_KEYS - _DERIVED_KEYS))


def _changed_settings(options: ServerOptions) -> dict[str, Any]:
    defaults = ServerOptions()
    changed = {}
    for setting in TABLE:
        if setting.field is None or not setting.help:
            continue
        (name,) = setting.path
        value = getattr(options, name)
        if value != getattr(defaults, name):
            changed[setting.key] = True if setting.syntax is SWITCH else value
    return changed


def options_of(parsed: Mapping[str, Any]) -> ServerOptions:
    """Return the server's options, given the parsed value of each key that the user set.

    Raises:
        InvalidSettings: A setting is invalid or contradicts another one.
    """
    options: ServerOptions = TABLE.apply(parsed)
    advertise = parsed.get("advertise")
    options = replace(
        options,
        advertise=advertise
        or own_address(
            ipv6=":" in options.cluster_cidr.partition(",")[0],
            stored=stored_address(ServerPaths(options.data_dir).address),
        ),
        is_advertise_fixed=bool(advertise),
        external=parsed.get("external") or local_address(options.bind),
        disable=parse_components(options.disable),
    )
    _check(options)
    return options


def _check(options: ServerOptions) -> None:
    is_shared = options.store.startswith("etcd:")
    ports = (options.port, options.broker_port, options.dashboard_port, options.dashboard_broker_port)
    problems = {
        "--cluster-init creates a cluster and --server joins one. Use only one of them": options.cluster_init
        and options.server,
        TOKEN_WITHOUT_SERVER: options.token_file and not options.server,
        "--cluster-init starts its own etcd and cannot be combined with --store": options.cluster_init
        and options.store,
        "--server: servers can share a --store only if it is an etcd:// URL": options.server
        and options.store
        and not is_shared,
        "--port, --broker-port, --dashboard-port and --dashboard-broker-port must differ": len(set(ports))
        < len(ports),
        "--websocket-port must differ from the server's other ports": options.websocket_port
        and options.websocket_port in ports,
        "--websocket-port needs the built-in broker, and an IPv4 address in --bind": options.websocket_port
        and (options.broker or ":" in local_address(options.bind)),
        "--virtual-ip is this server's own address. Choose one that no machine uses": options.virtual_ip
        == options.advertise,
    }
    for message, applies in problems.items():
        if applies:
            raise InvalidSettings(message)
    has_peers = options.cluster_init or options.server
    checks: dict[str, Callable[[], object]] = {
        "--advertise": lambda: has_peers and ipaddress.ip_address(options.advertise),
        "--cluster-cidr": lambda: options.cluster_cidrs,
        "--service-cidr": lambda: options.service_cidrs,
        "--external-ip-cidr": lambda: options.external_ip_cidrs,
    }
    for flag, check in checks.items():
        try:
            check()
        except ValueError as error:
            raise InvalidSettings(f"{flag}: {error}") from error
    # A joining server receives the CIDRs from its cluster later.
    cidrs = () if options.server else (*options.cluster_cidrs, *options.service_cidrs)
    reservations = fixed_reservations(cidrs)
    if options.virtual_ip and (found := find_reservation(options.virtual_ip, reservations)):
        raise InvalidSettings(f"--virtual-ip is {found.description}. Choose an unused address of the LAN")
