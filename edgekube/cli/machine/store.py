"""`edgekube store migrate`: move a stopped server's state from the embedded store to etcd, or back."""

import argparse
from pathlib import Path

from edgekube.cli.machine.snapshot import server_directory
from edgekube.cli.session import local_data_dir
from edgekube.config.paths import ServerPaths


def add(parser: argparse.ArgumentParser) -> None:
    """Declare the arguments."""
    parser.add_argument("action", choices=("migrate",))
    parser.add_argument("--to", choices=("etcd", "sqlite"), required=True, help="etcd lets more servers join")
    parser.add_argument(
        "--data-dir", type=Path, default=local_data_dir(), metavar="DIR", help="of the stopped server"
    )


def run(options: argparse.Namespace) -> int:
    """Migrate."""
    from edgekube.ha import migration  # noqa: PLC0415 - needs Linux

    paths = ServerPaths(server_directory(options.data_dir, ""))
    if options.to == "etcd":
        migration.to_etcd(paths)
        print("start the server: it moves its state into an etcd of its own, and more servers can join")
        return 0
    flags = migration.to_sqlite(paths)
    print(
        f"the state is in {paths.store}; start the server without --cluster-init, --server and --virtual-ip"
    )
    if flags:
        print(f"it needs the flags that it had from its cluster: {' '.join(flags)}")
    return 0
