"""Implement `edgekube admin store migrate`, which moves a stopped server to etcd or SQLite."""

import argparse
from pathlib import Path

from edgekube.cli.commands import NOTHING, Command
from edgekube.cli.machine.server_directory import server_directory
from edgekube.cli.parsing import add_cluster_dir, describe
from edgekube.cli.progress import Progress
from edgekube.cli.session import local_data_dir
from edgekube.config.paths import ServerPaths

SUBCOMMANDS = (Command("migrate", "move the cluster's state to etcd or to SQLite", needs=NOTHING),)


def add(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube admin store`."""
    describe(
        parser,
        """
        A single server keeps the cluster's state in an embedded SQLite database. Several servers need etcd.
        """,
        examples="""
        # Prepare a stopped server for more servers
        sudo edgekube admin store migrate --to etcd
        """,
    )


def add_migrate(parser: argparse.ArgumentParser) -> None:
    """Describe `edgekube admin store migrate` and add its arguments."""
    describe(
        parser,
        """
        Run this command as root on a stopped server. It prints how to start the server afterward.
        """,
        examples="""
        # Move to etcd, so that more servers can join
        sudo edgekube admin store migrate --to etcd

        # Return to a single server
        sudo edgekube admin store migrate --to sqlite
        """,
    )
    parser.add_argument(
        "--to",
        choices=("etcd", "sqlite"),
        required=True,
        metavar="STORE",
        help="the storage backend to migrate to. With etcd, more servers can join the cluster",
    )
    add_cluster_dir(parser)


def run_migrate(options: argparse.Namespace) -> None:
    """Migrate the cluster's state to etcd or SQLite, and print what the user must do next."""
    from edgekube.server.ha import migration  # noqa: PLC0415 - needs Linux

    paths = ServerPaths(server_directory(Path(options.data_dir or local_data_dir()), ""))
    if options.to == "etcd":
        with Progress("Migrating the store"):
            migration.to_etcd(paths)
        print(
            "Now start the server. It will move its state into its own etcd, and more servers can then join."
        )
        return
    with Progress("Migrating the store"):
        flags = migration.to_sqlite(paths)
    print(
        f"The cluster's state is now in {paths.store}. Start the server without --cluster-init, "
        "--server and --virtual-ip."
    )
    if flags:
        print(
            "The server no longer reads the cluster's shared settings. To keep these settings, add the "
            f"following flags to the `edgekube server` command when you start it: {' '.join(flags)}"
        )
