"""Implement `edgekube ingress`, which runs the ingress controller in the foreground."""

import argparse
from ipaddress import ip_network
from pathlib import Path

from edgekube.cli.parsing import UsageError, add_api_options, argument_type, describe
from edgekube.cli.session import load_client_config
from edgekube.config.values import cidr_list
from edgekube.host.network.own_address import own_address


def add(parser: argparse.ArgumentParser) -> None:
    """Add the command's arguments to `parser`."""
    describe(
        parser,
        """
        A cluster already has a built-in ingress. Use this command only to run another one on a machine of
        your choice. It runs until it receives SIGTERM.
        """,
        examples="""
        # Serve the cluster's Ingresses on ports 8080 and 8443
        sudo edgekube ingress --kubeconfig ingress.yaml --http '*:8080' --https '*:8443'
        """,
    )
    parser.add_argument(
        "--run-dir",
        type=Path,
        metavar="DIR",
        default=Path("/run/edgekube-ingress"),
        help=(
            "the directory for HAProxy's files. It holds private keys, so choose one on an "
            "in-memory file system"
        ),
    )
    parser.add_argument(
        "--http",
        default="*:80",
        metavar="ADDRESS:PORT",
        help="where to listen for HTTP",
    )
    parser.add_argument(
        "--https",
        default="*:443",
        metavar="ADDRESS:PORT",
        help="the address to listen on for HTTPS. It is used only after a TLS certificate is available",
    )
    parser.add_argument(
        "--address",
        action="append",
        default=[],
        help="an address to publish in the status of Ingresses (default: this machine's address)",
    )
    parser.add_argument(
        "--cluster-cidr",
        action="append",
        default=[],
        type=ip_network,
        metavar="CIDR",
        help=(
            "a pod or Service CIDR that ExternalName Services must not point to (default: the CIDRs in use)"
        ),
    )
    parser.add_argument(
        "--trusted-proxies",
        type=argument_type(cidr_list),
        default="",
        metavar="CIDR[,CIDR]",
        help="the proxies in front of this one, whose X-Forwarded-* headers are accepted (default: none)",
    )
    add_api_options(parser)


def run(options: argparse.Namespace) -> int:
    """Run the ingress controller until it receives SIGTERM."""
    from edgekube.host.network.sysctl import has_ipv6  # noqa: PLC0415
    from edgekube.server.ingress import main as ingress  # noqa: PLC0415 - imported on use
    from edgekube.server.ingress.haproxy import ProxyOptions  # noqa: PLC0415

    for name in ("http", "https"):
        if not getattr(options, name).rpartition(":")[2].isdigit():
            raise UsageError(f"--{name} {getattr(options, name)}: must be ADDRESS:PORT, e.g. *:80")

    return ingress.run(
        ingress.IngressOptions(
            load_access=lambda: load_client_config(options),
            addresses=tuple(options.address) or (own_address(),),
            proxy=ProxyOptions(
                directory=options.run_dir,
                http=options.http,
                https=options.https,
                ipv6=has_ipv6(),
                trusted_proxies=tuple(filter(None, options.trusted_proxies.split(","))),
            ),
            cluster_cidrs=tuple(map(str, options.cluster_cidr)),
        )
    )
