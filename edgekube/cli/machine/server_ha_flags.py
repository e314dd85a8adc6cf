"""The flags of `edgekube server` for clusters of several servers and for snapshots; they are named as k3s's."""

import argparse
import ipaddress
from pathlib import Path

from edgekube.api import cron
from edgekube.cli.parsing import UsageError, node_name, port_number
from edgekube.config.options import ServerOptions

TOKEN_WITHOUT_SERVER = (
    "--token-file needs --server https://HOST:6443 on a server. "  # noqa: S105 - This is a message, not a secret.
    "Without --server, this machine would ignore the token and create a separate cluster"
)


def add(parser: argparse.ArgumentParser) -> None:
    """Declare them."""
    default = ServerOptions()
    group = parser.add_argument_group("several servers")
    group.add_argument(
        "--cluster-init",
        action="store_true",
        help="be the first server: keep the state in etcd, so that others can join",
    )
    group.add_argument("--server", default="", metavar="URL", help="https://HOST:6443 of a server to join")
    group.add_argument(
        "--token-file",
        type=Path,
        metavar="FILE",
        help="with what `edgekube token create --role server` printed",
    )
    group.add_argument(
        "--node-name",
        type=node_name,
        default="",
        metavar="NAME",
        help="among the servers; default: the host name",
    )
    group.add_argument(
        "--virtual-ip",
        default="",
        metavar="ADDRESS",
        help="a free address of the servers' LAN, which the leader holds",
    )
    group.add_argument(
        "--cells",
        action="store_true",
        help="for thousands of boards: each server serves those at its own broker",
    )
    group.add_argument(
        "--tls-san",
        action="append",
        default=[],
        metavar="NAME",
        help="another name or address in the API's certificate; may be repeated",
    )
    group.add_argument(
        "--etcd-port",
        type=port_number,
        default=default.etcd_port,
        help="of the etcd member, which uses the next one, too",
    )
    group.add_argument(
        "--cluster-reset",
        action="store_true",
        help="after a majority of the servers is lost: make this one the only member, and exit",
    )
    group = parser.add_argument_group("snapshots")
    group.add_argument(
        "--snapshot-schedule-cron",
        default="",
        metavar="SCHEDULE",
        help="in UTC, or `off`; default: every 12 hours with etcd, else off",
    )
    group.add_argument(
        "--snapshot-retention",
        type=int,
        default=default.snapshot_retention,
        metavar="NUMBER",
        help="of scheduled snapshots kept",
    )


def check(options: ServerOptions) -> None:
    """Raise UsageError for flags that are wrong, or contradict each other."""
    is_shared = options.store.startswith("etcd:")
    wrong = {
        "--cluster-init founds a cluster and --server joins one: give one of them": options.cluster_init
        and options.server,
        TOKEN_WITHOUT_SERVER: options.token_file and not options.server,
        "--cluster-init starts an etcd of its own: leave out --store": options.cluster_init and options.store,
        "--server: servers can share no other --store than etcd://": options.server
        and options.store
        and not is_shared,
        f"--server {options.server}: write it as https://HOST:6443": options.server
        and not options.server.startswith("https://"),
        "--virtual-ip is this server's own address: choose one that no machine has": options.virtual_ip
        == options.advertise,
        "--snapshot-retention must be at least 1": options.snapshot_retention < 1,
    }
    for message, applies in wrong.items():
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
