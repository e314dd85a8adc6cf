"""`edgekube server`: run the control plane in the foreground."""

import argparse
from pathlib import Path

from edgekube.api.edge.machine_ports import DASHBOARD, DASHBOARD_BROKER
from edgekube.cli.machine import server_ha_flags
from edgekube.cli.machine.host import NETWORKS, own_address, start_logging
from edgekube.cli.parsing import UsageError, dns_label, ip_address_text, port_number
from edgekube.config.options import BROKER_PORT, ServerOptions
from edgekube.config.paths import ServerPaths


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments of `server`."""
    default = ServerOptions()
    parser.add_argument("--data-dir", type=Path, default=default.data_dir)
    parser.add_argument("--cluster", type=dns_label, default=default.cluster, help="the cluster's name")
    parser.add_argument(
        "--bind", action="append", default=[], metavar="ADDRESS", help="default: all addresses"
    )
    parser.add_argument("--port", type=port_number, default=default.port)
    parser.add_argument("--listen-fd", type=int, default=-1, help=argparse.SUPPRESS)
    parser.add_argument(
        "--advertise",
        default="",
        metavar="ADDRESS",
        help="where nodes and pods reach this server; default: wherever this machine is",
    )
    parser.add_argument(
        "--external", default=default.external, metavar="ADDRESS", help="the address in the kubeconfig"
    )
    parser.add_argument(
        "--published-address",
        type=ip_address_text,
        metavar="ADDRESS",
        help="the address of a proxy that forwards ports to the nodes. It is reported as the external "
        "address of nodes, load balancers and Ingresses",
    )
    parser.add_argument(
        "--external-port", type=port_number, default=default.external_port, help=argparse.SUPPRESS
    )
    parser.add_argument(
        "--broker-port",
        type=port_number,
        default=BROKER_PORT,
        help="TCP: of the MQTT broker this server starts; UDP: of the relay between sites",
    )
    parser.add_argument(
        "--dashboard-port",
        type=lambda text: 0 if text == "0" else port_number(text),
        default=DASHBOARD,
        metavar="PORT",
        help="of the web page, open while `edgekube dashboard --phone` has a link or session; 0: never",
    )
    parser.add_argument(
        "--dashboard-broker-port",
        type=port_number,
        default=DASHBOARD_BROKER,
        metavar="PORT",
        help="of the MQTT broker for dashboards, open while `edgekube mqtt add-user` has users",
    )
    parser.add_argument(
        "--store",
        default="",
        metavar="URL",
        help="etcd://a,b,c?cacert=FILE&cert=FILE&key=FILE; default: an embedded store below --data-dir",
    )
    parser.add_argument(
        "--scheduler-config", type=Path, metavar="FILE", help="a KubeSchedulerConfiguration with profiles"
    )
    server_ha_flags.add(parser)
    parser.add_argument("--token-auth-file", type=Path, metavar="FILE", help="lines of token,user,uid,groups")
    parser.add_argument(
        "--no-ingress",
        dest="ingress",
        action="store_false",
        help="serve no Ingresses on ports 80 and 443 of this machine",
    )
    parser.add_argument(
        "--no-anonymous-auth",
        dest="anonymous_auth",
        action="store_false",
        help="refuse requests without credentials",
    )
    parser.add_argument(
        "--no-discovery",
        dest="discovery",
        action="store_false",
        help="do not answer CoAP on the LAN, and refuse new boards that have no join token",
    )
    _add_audit(parser, default)
    parser.add_argument(
        "--cluster-cidr",
        default=default.cluster_cidr,
        metavar="CIDR[,CIDR]",
        help="pods' addresses, of IPv4 or IPv6; with a CIDR of the other family after it every pod gets two",
    )
    parser.add_argument(
        "--service-cidr",
        default=default.service_cidr,
        metavar="CIDR[,CIDR]",
        help="Services' addresses, the same family first; with two CIDRs Services may have two",
    )
    parser.add_argument(
        "--external-ip-cidr",
        default=default.external_ip_cidr,
        metavar="CIDR[,CIDR]",
        help="where Services may have externalIPs; default: nowhere, for they redirect all nodes' connections",
    )
    parser.add_argument("--cluster-domain", default=default.cluster_domain)
    parser.add_argument(
        "--network",
        choices=NETWORKS,
        default=default.network,
        help="the way to other nodes' pods: auto is a route on a shared LAN, VXLAN through routers, else WireGuard",
    )
    parser.add_argument(
        "--cloud",
        default=default.cloud,
        metavar="URL",
        help='the cloud provider, such as libcloud://ec2?region=eu-west-1; "" for none',
    )
    parser.add_argument("-v", "--verbose", action="store_true")


def _add_audit(parser: argparse.ArgumentParser, default: ServerOptions) -> None:
    """Declare kube-apiserver's audit options."""
    parser.add_argument(
        "--audit-policy-file", type=Path, metavar="FILE", help="an audit.k8s.io/v1 Policy: what is noted"
    )
    parser.add_argument("--audit-log-path", type=Path, metavar="FILE", help="default: no audit log")
    parser.add_argument(
        "--audit-log-maxsize",
        type=int,
        default=default.audit_log_maxsize,
        metavar="MIB",
        help="then it is turned over",
    )
    parser.add_argument(
        "--audit-log-maxbackup",
        type=int,
        default=default.audit_log_maxbackup,
        metavar="NUMBER",
        help="of older logs kept",
    )


def run(options: argparse.Namespace) -> int:
    """Run the control plane until SIGTERM."""
    from edgekube.app.server import main as server  # noqa: PLC0415

    start_logging(verbose=options.verbose)
    if options.cluster_reset:
        from edgekube.ha import migration  # noqa: PLC0415

        migration.reset(ServerPaths(options.data_dir))
        print(
            "this server is the only member now; start it without --cluster-reset. The others join it empty when they return"
        )
        return 0
    return server.run(options_of(options))


def options_of(options: argparse.Namespace) -> ServerOptions:
    """Return what the flags say, and change nothing; raises UsageError."""
    values = {k: v for k, v in vars(options).items() if k not in {"command", "verbose", "bind"}}
    values["bind"] = tuple(options.bind) or ServerOptions().bind
    values["advertise"] = options.advertise or own_address(ipv6=":" in options.cluster_cidr.partition(",")[0])
    values["published_address"] = options.published_address or ""
    values["settled"] = bool(options.advertise)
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
