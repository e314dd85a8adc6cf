"""Define the flags of `edgekube server` for high availability and snapshots.

The flags have the same names as in k3s.
"""

import argparse
import ipaddress
from pathlib import Path

from edgekube.api import cron
from edgekube.cli.parsing import UsageError, node_name, port_number
from edgekube.config.options import ServerOptions

TOKEN_WITHOUT_SERVER = (
    "--token-file needs --server https://HOST:6443 on a server. "  # noqa: S105 - not a secret
    "Without --server, this machine would ignore the token and create a separate cluster"
)


def add(parser: argparse.ArgumentParser) -> None:
    """Add the high availability and snapshot flags to `parser`."""
    default = ServerOptions()
    group = parser.add_argument_group("Several servers")
    group.add_argument(
        "--cluster-init",
        action="store_true",
        help=(
            "start the first server of a cluster and store the state in etcd, so that other servers can join"
        ),
    )
    group.add_argument(
        "--server",
        default="",
        metavar="URL",
        help="an existing server to join, as https://HOST:6443 (default: none)",
    )
    group.add_argument(
        "--token-file",
        type=Path,
        metavar="FILE",
        help=(
            "a file with the join token, as printed by `edgekube token create --role server` (default: none)"
        ),
    )
    group.add_argument(
        "--node-name",
        type=node_name,
        default="",
        metavar="NAME",
        help="this server's name among the servers (default: the host name)",
    )
    group.add_argument(
        "--virtual-ip",
        default="",
        metavar="ADDRESS",
        help=(
            "an unused IP address on the servers' LAN at which clients reach the control plane. The "
            "currently elected leader among the servers assigns this address to itself (default: none)"
        ),
    )
    group.add_argument(
        "--tls-san",
        action="append",
        default=[],
        metavar="NAME",
        help="an additional name or address for the API server's certificate (default: none)",
    )
    group.add_argument(
        "--etcd-port",
        type=port_number,
        default=default.etcd_port,
        help="the port of this server's etcd member, which also uses the next higher port",
    )
    group.add_argument(
        "--cluster-reset",
        action="store_true",
        help=(
            "make this server the only member of the etcd cluster, and exit. Use this after losing "
            "a majority of the servers"
        ),
    )
    group = parser.add_argument_group("Snapshots")
    group.add_argument(
        "--snapshot-schedule-cron",
        default=default.snapshot_schedule_cron,
        metavar="SCHEDULE",
        help=(
            "when to take a snapshot if data has changed, as a cron schedule in UTC or `off`. The server "
            "also checks for changes after each start"
        ),
    )
    group.add_argument(
        "--snapshot-retention",
        type=int,
        default=default.snapshot_retention,
        metavar="NUMBER",
        help="the number of intact scheduled snapshots to keep",
    )


def check(options: ServerOptions) -> None:
    """Raise UsageError if a flag is invalid or contradicts another one."""
    is_shared = options.store.startswith("etcd:")
    problems = {
        "--cluster-init creates a cluster and --server joins one. Use only one of them": options.cluster_init
        and options.server,
        TOKEN_WITHOUT_SERVER: options.token_file and not options.server,
        "--cluster-init starts its own etcd and cannot be combined with --store": options.cluster_init
        and options.store,
        "--server: servers can share a --store only if it is an etcd:// URL": options.server
        and options.store
        and not is_shared,
        f"--server {options.server}: the URL must be https://HOST:6443": options.server
        and not options.server.startswith("https://"),
        "--virtual-ip is this server's own address. Choose one that no machine uses": options.virtual_ip
        == options.advertise,
        "--snapshot-retention must be at least 1": options.snapshot_retention < 1,
    }
    for message, applies in problems.items():
        if applies:
            raise UsageError(message)
    for flag, parse, text in (
        ("--virtual-ip", ipaddress.ip_address, options.virtual_ip),
        (
            "--advertise",
            ipaddress.ip_address,
            options.advertise if options.cluster_init or options.server else "",
        ),
        ("--snapshot-schedule-cron", cron.parse, options.snapshot_schedule),
    ):
        try:
            _ = text and parse(text)
        except ValueError as error:
            raise UsageError(f"{flag}: {error}") from error
