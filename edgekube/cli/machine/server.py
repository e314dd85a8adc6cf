"""Implement `edgekube server`, which runs the control plane in the foreground."""

import argparse
from functools import partial
from pathlib import Path

from edgekube.api.edge.reserved_ports import DASHBOARD, DASHBOARD_BROKER
from edgekube.api.quantity import format_binary, parse_size
from edgekube.cli.machine import server_ha_flags
from edgekube.cli.machine.host import (
    NETWORK_HELP,
    NETWORKS,
    add_disable,
    add_profile,
    disabled_components,
    own_address,
    start_logging,
)
from edgekube.cli.parsing import (
    UsageError,
    argument_type,
    cidr_list,
    describe,
    dns_label,
    ip_address_text,
    port_number,
    port_range,
)
from edgekube.config.options import BROKER_PORT, ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.host.network.netlink.lean_pyroute2 import load_lean_pyroute2
from edgekube.lib.net.hosts import local_address


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        The server runs the Kubernetes API, the scheduler, the controllers and the MQTT broker that agents
        connect to. It creates a cluster at its first start, and runs until it receives SIGTERM. It runs no
        pods itself.

        To run the server as a service, pass the same options to `edgekube install server`.
        """,
        examples="""
        # Run a single server
        sudo edgekube server

        # Run the first of three servers
        sudo edgekube server --cluster-init --virtual-ip 192.168.1.9

        # Run another server of that cluster
        sudo edgekube server --server https://192.168.1.10:6443 --token-file token
        """,
    )
    default = ServerOptions()
    group = parser.add_argument_group("General")
    group.add_argument(
        "--data-dir",
        type=Path,
        default=default.data_dir,
        help="the directory for the server's persistent data (default: %(default)s)",
    )
    group.add_argument(
        "--cluster", type=dns_label, default=default.cluster, metavar="NAME", help="the cluster's name"
    )
    group.add_argument(
        "--store",
        default="",
        metavar="URL",
        help=(
            "an external etcd, as `etcd://a,b,c?cacert=FILE&cert=FILE&key=FILE` (default: an embedded "
            "store in `--data-dir`)"
        ),
    )
    group.add_argument("-v", "--verbose", action="store_true", help="log debug messages")
    group = parser.add_argument_group("Addresses and ports")
    group.add_argument(
        "--bind",
        action="append",
        default=[],
        metavar="ADDRESS",
        help=(
            "an IP address for the API server, the dashboard and the MQTT brokers to listen on. The "
            "brokers also listen on 127.0.0.1, and on all addresses with `--virtual-ip` (default: all "
            "addresses)"
        ),
    )
    group.add_argument(
        "--port",
        type=port_number,
        default=default.port,
        help="the API server's HTTPS port (default: %(default)s)",
    )
    group.add_argument("--listen-fd", type=int, default=-1, help=argparse.SUPPRESS)
    group.add_argument(
        "--advertise",
        default="",
        metavar="ADDRESS",
        help=(
            "the address at which nodes and pods reach this server (default: this machine's current address)"
        ),
    )
    group.add_argument(
        "--external",
        default="",
        metavar="ADDRESS",
        help="the server address for the kubeconfig (default: 127.0.0.1, unless --bind excludes it)",
    )
    group.add_argument(
        "--published-address",
        type=ip_address_text,
        metavar="ADDRESS",
        help=(
            "the address of a proxy that forwards ports to the nodes. It is reported as the external "
            "address of nodes, load balancers and Ingresses (default: none)"
        ),
    )
    group.add_argument(
        "--external-port", type=port_number, default=default.external_port, help=argparse.SUPPRESS
    )
    group.add_argument(
        "--broker-port",
        type=port_number,
        default=BROKER_PORT,
        help=(
            "the TCP port of this server's MQTT broker. The UDP port with the same number "
            "relays pod traffic between nodes on separate networks"
        ),
    )
    group.add_argument(
        "--dashboard-port",
        type=lambda text: 0 if text == "0" else port_number(text),
        default=DASHBOARD,
        metavar="PORT",
        help=(
            "the port of the web dashboard, or 0 to disable it. The port is open only while a "
            "login link or browser session from `edgekube dashboard --phone` is active"
        ),
    )
    group.add_argument(
        "--dashboard-broker-port",
        type=port_number,
        default=DASHBOARD_BROKER,
        metavar="PORT",
        help=(
            "the port of the MQTT broker for dashboards. The port is open only if a user has "
            "been added with `edgekube mqtt add-user`"
        ),
    )
    group = parser.add_argument_group("Pod and Service network")
    group.add_argument(
        "--cluster-cidr",
        default=default.cluster_cidr,
        metavar="CIDR[,CIDR]",
        help="the IPv4 or IPv6 CIDR for pod addresses. Add a CIDR of the other family for dual-stack pods",
    )
    group.add_argument(
        "--service-cidr",
        default=default.service_cidr,
        metavar="CIDR[,CIDR]",
        help=(
            "the CIDR for Service addresses, starting with the same family as --cluster-cidr. Add a "
            "second CIDR for dual-stack Services"
        ),
    )
    group.add_argument(
        "--service-node-port-range",
        type=port_range,
        default=default.service_node_port_range,
        metavar="FIRST-LAST",
        help="the ports that Services can use as node ports (default: %(default)s)",
    )
    group.add_argument(
        "--external-ip-cidr",
        default=default.external_ip_cidr,
        metavar="CIDR[,CIDR]",
        help=(
            "the CIDRs in which Services may have externalIPs. A Service with an external IP intercepts "
            "the connections to that address on every node (default: none)"
        ),
    )
    group.add_argument(
        "--cluster-domain",
        default=default.cluster_domain,
        help="the cluster's DNS domain (default: %(default)s)",
    )
    group.add_argument(
        "--network",
        choices=NETWORKS,
        default=default.network,
        metavar="MODE",
        help=NETWORK_HELP,
    )
    group = parser.add_argument_group("Components")
    add_disable(group)
    group.add_argument(
        "--ingress-trusted-proxies",
        type=cidr_list,
        default="",
        metavar="CIDR[,CIDR]",
        help=(
            "the proxies in front of the built-in ingress, such as a Cloudflare tunnel, whose X-Forwarded-* "
            "headers are accepted (default: none)"
        ),
    )
    group.add_argument(
        "--scheduler-config",
        type=Path,
        metavar="FILE",
        help="a KubeSchedulerConfiguration file with scheduler profiles (default: none)",
    )
    group.add_argument(
        "--cloud",
        default=default.cloud,
        metavar="URL",
        help=(
            'the cloud provider, such as `libcloud://ec2?region=eu-west-1`, or "" for none. The built-in '
            "provider `edge://` needs no cloud, and gives load balancers addresses on your LAN"
        ),
    )
    group = parser.add_argument_group("Security")
    add_profile(group)
    group.add_argument(
        "--token-auth-file",
        type=Path,
        metavar="FILE",
        help="a file of static tokens, with lines of the form token,user,uid,groups (default: none)",
    )
    group.add_argument(
        "--no-anonymous-auth",
        dest="anonymous_auth",
        action="store_false",
        help="refuse requests without credentials",
    )
    group.add_argument(
        "--no-discovery",
        dest="discovery",
        action="store_false",
        help=(
            "do not answer CoAP discovery requests on the LAN, and reject new boards that have no join token"
        ),
    )
    group.add_argument(
        "--pod-security-default",
        choices=("privileged", "baseline", "restricted"),
        default="",
        metavar="LEVEL",
        help=(
            "the Pod Security level of namespaces that have no label for it (default: `privileged`, or "
            "`restricted` with the hardened profile)"
        ),
    )
    group.add_argument(
        "--pod-security-exempt-namespaces",
        type=lambda text: ",".join(dns_label(name.strip()) for name in text.split(",")),
        metavar="NAME[,NAME]",
        help=(
            "the namespaces in which Pod Security does not apply, even if they have labels (default: "
            "kube-system if the default level is baseline or restricted)"
        ),
    )
    group = parser.add_argument_group("Audit log")
    group.add_argument(
        "--audit-policy-file",
        type=Path,
        metavar="FILE",
        help="an audit.k8s.io/v1 Policy that selects the requests to log (default: a built-in policy)",
    )
    group.add_argument(
        "--audit-log-path",
        type=Path,
        metavar="FILE",
        help=(
            "the file to write the audit log to (default: none, or `logs/audit.log` in `--data-dir` with "
            "the hardened profile)"
        ),
    )
    group.add_argument(
        "--audit-log-maxsize",
        type=argument_type(partial(parse_size, plain_unit="Mi")),
        default=format_binary(default.audit_log_maxsize),
        metavar="SIZE",
        help="the size at which the audit log is rotated. As in kube-apiserver, a plain number means MiB",
    )
    group.add_argument(
        "--audit-log-maxbackup",
        type=int,
        default=default.audit_log_maxbackup,
        metavar="NUMBER",
        help="the number of rotated audit logs to keep",
    )
    server_ha_flags.add(parser)


def run(options: argparse.Namespace) -> int:
    """Run the control plane until it receives SIGTERM."""
    load_lean_pyroute2()
    from edgekube.server.app import main as server  # noqa: PLC0415

    start_logging(verbose=options.verbose)
    if options.cluster_reset:
        from edgekube.server.ha import migration  # noqa: PLC0415

        migration.reset(ServerPaths(options.data_dir))
        print(
            "This server is now the only server of the cluster. Start it without "
            "--cluster-reset. When the other servers return, they discard their state and join "
            "this server again."
        )
        return 0
    return server.run(options_of(options))


def options_of(options: argparse.Namespace) -> ServerOptions:
    """Convert the parsed flags to ServerOptions, without side effects.

    Raises:
        UsageError: A flag is invalid or contradicts another one.
    """
    values = {k: v for k, v in vars(options).items() if k not in {"command", "verbose", "bind"}}
    values["bind"] = tuple(options.bind) or ServerOptions().bind
    values["advertise"] = options.advertise or own_address(ipv6=":" in options.cluster_cidr.partition(",")[0])
    values["external"] = options.external or local_address(values["bind"])
    values["published_address"] = options.published_address or ""
    values["is_advertise_fixed"] = bool(options.advertise)
    values["disable"] = disabled_components(options)
    values["tls_san"] = tuple(options.tls_san)
    settings = ServerOptions(**values)
    server_ha_flags.check(settings)
    try:
        _ = settings.cluster_cidrs
    except ValueError as error:
        raise UsageError(f"--cluster-cidr: {error}") from error
    try:
        _ = settings.service_cidrs
    except ValueError as error:
        raise UsageError(f"--service-cidr: {error}") from error
    try:
        _ = settings.external_ip_cidrs
    except ValueError as error:
        raise UsageError(f"--external-ip-cidr: {error}") from error
    return settings
