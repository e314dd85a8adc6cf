"""`edgekube ingress`."""

import argparse
from ipaddress import ip_network
from pathlib import Path

from edgekube.cli.machine.host import own_address
from edgekube.cli.parsing import UsageError
from edgekube.cli.session import config_of


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the options."""
    parser.add_argument(
        "--run-dir",
        type=Path,
        metavar="DIR",
        default=Path("/run/edgekube-ingress"),
        help="for HAProxy's files, private keys among them: choose one in memory",
    )
    parser.add_argument(
        "--server",
        default="",
        metavar="URL",
        help="the API as reached from here; default: as the kubeconfig says",
    )
    parser.add_argument("--http", default="*:80", metavar="ADDRESS:PORT")
    parser.add_argument(
        "--https", default="*:443", metavar="ADDRESS:PORT", help="used once there is a certificate"
    )
    parser.add_argument(
        "--address",
        action="append",
        default=[],
        help="published in Ingresses; again for more; default: this machine's",
    )
    parser.add_argument(
        "--cluster-cidr",
        action="append",
        default=[],
        type=ip_network,
        metavar="CIDR",
        help="a range of pods or Services, to which no ExternalName may lead; again for more; default: what is in use",
    )
    parser.add_argument("-v", "--verbose", action="store_true")


def run(options: argparse.Namespace) -> int:
    """Run until SIGTERM."""
    from edgekube.app.agent import ingress  # noqa: PLC0415 - only this verb needs it
    from edgekube.ingress.haproxy import ProxyOptions  # noqa: PLC0415
    from edgekube.network.sysctl import has_ipv6  # noqa: PLC0415

    for name in ("http", "https"):
        if not getattr(options, name).rpartition(":")[2].isdigit():
            raise UsageError(f"--{name} {getattr(options, name)}: must be ADDRESS:PORT, e.g. *:80")
    access = config_of(options)
    return ingress.run(
        ingress.IngressOptions(
            access=access._replace(server=options.server or access.server),
            addresses=tuple(options.address) or (own_address(),),
            proxy=ProxyOptions(
                directory=options.run_dir, http=options.http, https=options.https, ipv6=has_ipv6()
            ),
            cluster_cidrs=tuple(map(str, options.cluster_cidr)),
        )
    )
