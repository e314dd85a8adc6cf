"""Implement `edgekube server`, which runs the control plane in the foreground."""

import argparse

from edgekube.cli.machine.host import (
    add_settings,
    given_settings,
    permanent_imports,
    start_logging,
)
from edgekube.cli.parsing import (
    describe,
)
from edgekube.config.options import ServerOptions
from edgekube.config.paths import ServerPaths
from edgekube.config.settings.server import TABLE, options_of
from edgekube.host.network.netlink.lean_pyroute2 import load_lean_pyroute2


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
    add_settings(parser, TABLE)


def run(options: argparse.Namespace) -> int:
    """Run the control plane until it receives SIGTERM."""
    with permanent_imports():
        load_lean_pyroute2()
        from edgekube.server.app import main as server  # noqa: PLC0415

    start_logging(verbose=options.verbose)
    if options.cluster_reset:
        from edgekube.server.ha import migration  # noqa: PLC0415

        migration.reset(ServerPaths(options.data_dir or ServerOptions().data_dir))
        print(
            "This server is now the only server of the cluster. Start it without "
            "--cluster-reset. When the other servers return, they discard their state and join "
            "this server again."
        )
        return 0
    return server.run(options_of(given_settings(options, TABLE)))
